"""``quorate recover --url``: choose a running survivor, order it to begin a new cluster, and wait for that.

The survivor makes the checks that count, because it knows all of its peers (`node/autopilot/recovery.py`).
"""

from __future__ import annotations

import contextlib
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

import click

from quorate.backends.urls import is_service_url
from quorate.cli import visible
from quorate.cli.output.formats import print_json
from quorate.client.urls import parse_url
from quorate.engine.secret import secret_of
from quorate.errors import ConfigError, NoQuorum, QuorateError, Rejected, RequestTimeout, Unsupported
from quorate.node.autopilot.documents import Card, Message
from quorate.node.autopilot.network import read_card, resolve
from quorate.node.autopilot.recovery import find_objection

if TYPE_CHECKING:
    from quorate.engine._engine import Secret

__all__ = ["recover_survivor"]

POLL_SECONDS: Final = 0.2
CONCURRENT_QUERIES: Final = 16


def recover_survivor(url: str, *, yes: bool, timeout: float, as_json: bool) -> None:
    """Recover the node with the newest log among those of a URL, and print the result."""
    if is_service_url(url):
        raise Unsupported("recover works on Quorate's nodes; use the tools of this service instead")
    target = parse_url(url)
    secret = secret_of(target.secret)
    cards = _read_cards(list(target.addresses), secret)
    address, old = _choose(cards, target.cluster)
    if not yes:
        click.echo(visible(f"{old.name} at {address} waits for {old.waits_for.partition(';')[0]}."))
        click.confirm(
            "If the silent voters are only cut off, they keep working as a second cluster. Acknowledged writes that "
            "only they had will be lost. Are they gone for good?",
            abort=True,
        )
    new = _order(address, old, secret, timeout)
    if as_json:
        print_json({"cluster": new.cluster, "predecessor": old.cluster, "node": new.id, "old_index": old.last_entry[1]})
        return
    click.echo(
        visible(f"New cluster {new.cluster}, with everything that {old.name} had up to entry {old.last_entry[1]}.")
    )
    click.echo("The other nodes join by themselves, and those with a data directory keep their old files there.")
    click.echo("Restart clients and workers, which refuse a cluster with another id.")


def _read_cards(names: list[str], secret: Secret | None) -> dict[str, Card]:
    addresses, unknown_names = resolve(names)
    errors = [f"{name}: unknown host" for name in unknown_names]
    cards = {}
    with ThreadPoolExecutor(CONCURRENT_QUERIES) as pool:
        readings = {address: pool.submit(read_card, address, secret) for address in addresses}
    for address, reading in readings.items():
        try:
            cards[address] = reading.result()
        except (QuorateError, OSError) as error:
            errors.append(f"{address}: {error}")
    if not cards:
        raise NoQuorum(f"no node answers ({'; '.join(errors)}); start the survivor, or pass its DIRECTORY")
    return cards


def _choose(cards: dict[str, Card], cluster: bytes | None) -> tuple[str, Card]:
    """Return the best survivor with its address. Refuse before the question what the survivor would refuse after it."""
    if cluster is not None:
        cards = {address: card for address, card in cards.items() if card.cluster == cluster.hex()}
        if not cards:
            raise Rejected(f"cannot recover: no node of the URL belongs to the cluster {cluster.hex()}")
    address, best = max(cards.items(), key=lambda item: (item[1].last_entry, item[1].has_data, item[1].cluster))
    if not best.size and not best.leader:
        raise Rejected(
            f"cannot recover {best.name} while it runs, because it lacks the setting `peers`; restart it with that "
            "setting, or stop it and pass its DIRECTORY"
        )
    if objection := find_objection(best, list(cards.values())):
        raise Rejected(f"cannot recover: {objection}")
    if len({card.cluster for card in cards.values() if card.has_data}) > 1:
        raise Rejected("cannot recover: the URL leads to several clusters; give the address of one survivor")
    return address, best


def _order(address: str, old: Card, secret: Secret | None, timeout: float) -> Card:
    """Order the recovery, and return the survivor's card when it leads the new cluster."""
    ticket = secrets.randbits(48) | 1
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with contextlib.suppress(ConfigError, OSError):  # it does not answer while it rewrites its files
            card = read_card(address, secret)
            if old.cluster in card.predecessors:
                if card.leader:
                    return card
            elif card.recovery == ticket and card.objection:
                raise Rejected(f"cannot recover: {card.objection}")
            elif card.id != old.id:
                raise Rejected(f"cannot recover: another node has taken the address {address}; run the command again")
            elif card.recovery != ticket and card.run == old.run:
                read_card(address, secret, Message(run=old.run, recovery=ticket))
            elif card.recovery != ticket and card.serial:
                raise Rejected(f"cannot recover: {old.name} has restarted meanwhile; run the command again")
        time.sleep(POLL_SECONDS)
    raise RequestTimeout(f"{old.name} has not finished the recovery in time, and may still do so; see its log")
