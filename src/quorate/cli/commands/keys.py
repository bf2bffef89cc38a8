"""``quorate get``, ``put``, ``delete``, ``range`` and ``watch``: keys and values from the shell.

``get`` and ``put`` pass values through byte for byte. Listings are escaped text, or JSON.
"""

from __future__ import annotations

import contextlib
import json
import math
import shutil
import sys
from typing import Any, Final

import click

from quorate.api.client import Client
from quorate.api.connect import connect
from quorate.api.watch import Event
from quorate.cli.inputs.connection import client_options
from quorate.cli.inputs.options import KEY, Seconds
from quorate.cli.output.formats import document, print_json, readable, readable_key
from quorate.cli.output.tables import aligned
from quorate.store import KeyValue
from quorate.store.views import Expiry

__all__ = ["delete", "get", "put", "range_", "watch"]

VALUE_WIDTH: Final = 60
"""The number of characters of a value that a listing shows."""
VALUE_WIDTH_MIN: Final = 12
"""The lower bound of that number, for narrow terminals and long keys."""

local_option = click.option(
    "--local", is_flag=True, help="Read from the nearest node, whose copy may be slightly stale."
)


def _consistency(local: bool) -> Any:
    return "local" if local else "linearizable"


def _expiries(client: Client, entries: list[KeyValue], local: bool, timeout: float) -> dict[bytes, Expiry | None]:
    return client._runner.run(client._core.expiries([entry.key for entry in entries], local, timeout))


def _entry_json(entry: KeyValue, expiry: Expiry | None, *, value: bool = True) -> dict[str, Any]:
    fields = document(key=entry.key, **({"value": entry.value} if value else {}))
    return fields | {
        "create_revision": entry.create_revision,
        "mod_revision": entry.mod_revision,
        "version": entry.version,
        "session": entry.session,
        **({"ttl": expiry.ttl, "expires_in": expiry.remaining} if expiry else {}),
    }


@click.command()
@click.argument("key", type=KEY)
@local_option
@client_options
def get(key: bytes, local: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Print the value of KEY as it is stored.

    Exit codes: 0 printed; 1 the key does not exist, or the cluster did not answer.
    """
    with connect(url) as client:
        entry = client.get(key, consistency=_consistency(local), timeout=timeout)
        if entry is None:
            raise click.ClickException(f"no such key: '{readable(key)}'")
        if as_json:
            print_json(_entry_json(entry, _expiries(client, [entry], local, timeout).get(key)))
            return
    out = sys.stdout.buffer
    out.write(entry.value)
    if sys.stdout.isatty() and not entry.value.endswith(b"\n"):
        out.write(b"\n")
    out.flush()


@click.command()
@click.argument("key", type=KEY)
@click.argument("value", type=KEY, required=False)
@click.option(
    "--if-revision",
    type=click.IntRange(0),
    metavar="N",
    help="Write only if the key has this mod_revision, or does not exist (0).",
)
@click.option(
    "--ttl", type=Seconds(0, 10**9, min_open=True), help="Delete the key after this time, unless it is written again."
)
@client_options
def put(
    key: bytes,
    value: bytes | None,
    if_revision: int | None,
    ttl: float | None,
    url: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """Set KEY to VALUE and print the revision.

    Without VALUE, the value is read from standard input, which must not be empty. `quorate put KEY ''` stores an empty
    value. Without --ttl, a key that had a time to live becomes permanent.

    Exit codes: 0 stored durably on a majority; 1 --if-revision does not match, the write failed, or its outcome is
    unknown (the message says which).
    """
    data = _read_value(key) if value is None else value
    with connect(url) as client:
        if if_revision is None:
            revision = client.put(key, data, ttl=ttl, timeout=timeout)
        else:
            swap = client.compare_and_set(key, data, if_revision, ttl=ttl, timeout=timeout)
            if not swap:
                actual = f"at revision {swap.revision}" if swap.revision else "missing"
                expected = f"at revision {if_revision}" if if_revision else "missing"
                raise click.ClickException(
                    f"not written: '{readable(key)}' is {actual}, not {expected} as --if-revision requires"
                )
            revision = swap.revision
    if as_json:
        print_json({"revision": revision})
    else:
        click.echo(revision)


def _read_value(key: bytes) -> bytes:
    """Return the value on standard input. Refuse an empty one, which usually comes from an unset variable."""
    if sys.stdin is not None:
        if sys.stdin.isatty():
            click.echo("reading the value from the terminal; finish with Ctrl-D", err=True)
        if data := sys.stdin.buffer.read():
            return data
    name, _, value = readable(key).partition("=")
    example = f"`quorate put {name} {value}`" if name and value else "it after KEY"
    raise click.UsageError(
        f"no value for '{readable(key)}': VALUE is missing and standard input is empty. Write {example}, or '' to "
        "store an empty value"
    )


@click.command()
@click.argument("key", type=KEY, required=False)
@click.option("--prefix", is_flag=True, help="Delete all keys that begin with KEY.")
@click.option("--all", "everything", is_flag=True, help="Delete all keys of the cluster, or of the URL's namespace.")
@client_options
def delete(key: bytes | None, prefix: bool, everything: bool, url: str | None, timeout: float, as_json: bool) -> None:
    """Delete KEY, and print how many keys were deleted.

    Exit codes: 0 done, even if the key did not exist; 1 the delete failed, or its outcome is unknown.
    """
    if everything and (key is not None or prefix):
        raise click.UsageError("--all deletes every key; omit KEY and --prefix")
    if key is None and not everything:
        raise click.UsageError("no KEY given; use --all to delete every key")
    if prefix and not key:
        raise click.UsageError("empty prefix, which matches every key; use --all to delete every key")
    with connect(url) as client:
        if key is None:
            count = client.delete_range(timeout=timeout)
        elif prefix:
            count = client.delete_range(prefix=key, timeout=timeout)
        else:
            count = int(client.delete(key, timeout=timeout))
    if as_json:
        print_json({"deleted": count})
    else:
        click.echo(count)


@click.command("range")
@click.argument("start", type=KEY, default="")
@click.argument("end", type=KEY, default="")
@click.option("--prefix", type=KEY, metavar="KEY", help="List the keys that begin with KEY, instead of START and END.")
@click.option("--limit", type=click.IntRange(0), default=0, help="Maximum number of keys to list.  [default: all]")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option("--keys-only", is_flag=True, help="Do not print values.")
@local_option
@client_options
def range_(
    start: bytes,
    end: bytes,
    prefix: bytes | None,
    limit: int,
    count: bool,
    keys_only: bool,
    local: bool,
    url: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """List the keys from START up to, but not including, END, in byte order.

    `quorate range config/` also lists the keys that sort after config/. For only the keys with that prefix, use
    `quorate range --prefix config/`.

    Exit codes: 0 success, even if there are no keys; 1 the cluster did not answer.
    """
    if prefix is not None and (start or end):
        raise click.UsageError("invalid range: give either --prefix, or START and END, not both")
    bounds: dict[str, Any] = {"prefix": prefix} if prefix is not None else {"start": start, "end": end}
    with connect(url) as client:
        if count:
            number = client.count(**bounds, consistency=_consistency(local), timeout=timeout)
            print_json({"count": number}) if as_json else click.echo(number)
            return
        entries = client.range(**bounds, limit=limit, consistency=_consistency(local), timeout=timeout)
        expiries = _expiries(client, entries, local, timeout)
    if as_json:
        keys = [_entry_json(entry, expiries.get(entry.key), value=not keys_only) for entry in entries]
        print_json({"revision": entries.revision, "more": entries.more, "keys": keys})
        return
    has_expiries = any(expiries.values())
    numbers = ["revision", "version", *(["expires in"] if has_expiries else [])]
    header = ["key", *([] if keys_only else ["value"]), *numbers]
    width = _value_width(entries, numbers) if sys.stdout.isatty() else VALUE_WIDTH
    rows = [
        [
            readable_key(entry.key),
            *([] if keys_only else [_shortened(entry.value, width)]),
            str(entry.mod_revision),
            str(entry.version),
            *([_time_left(expiries.get(entry.key))] if has_expiries else []),
        ]
        for entry in entries
    ]
    click.echo(aligned([header, *rows], left=1 if keys_only else 2))
    if entries.more:
        subject = "key is" if len(entries) == 1 else f"{len(entries)} keys are"
        click.echo(f"only the first {subject} shown; raise --limit to see more")


def _time_left(expiry: Expiry | None) -> str:
    return f"{math.ceil(expiry.remaining)}s" if expiry else "-"


def _value_width(entries: list[KeyValue], numbers: list[str]) -> int:
    """Return how many characters of a value fit on a terminal line, next to the key and the numbers."""
    key_width = max((len(readable_key(entry.key)) for entry in entries), default=0)
    room = shutil.get_terminal_size().columns - key_width - len("  ".join(["  … (1000000 bytes)", *numbers]))
    return max(min(room, VALUE_WIDTH), VALUE_WIDTH_MIN)


def _shortened(value: bytes, width: int = VALUE_WIDTH) -> str:
    text = readable(value[:200])
    return text if len(text) <= width and len(value) <= 200 else f"{text[: width - 3]}… ({len(value)} bytes)"


@click.command()
@click.argument("key", type=KEY)
@click.option("--prefix", is_flag=True, help="Watch all keys that begin with KEY.")
@click.option("--revision", type=click.IntRange(0), metavar="N", help="Start after this revision.  [default: now]")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Stop after this many changes.")
@client_options
def watch(
    key: bytes,
    prefix: bool,
    revision: int | None,
    count: int | None,
    url: str | None,
    timeout: float,
    as_json: bool,
) -> None:
    """Print each change of KEY until Ctrl-C. The watch survives elections and lost connections.

    Exit codes: 0 ended by --count or Ctrl-C; 1 the cluster no longer has the changes after --revision, or did not
    answer.
    """
    with (
        contextlib.suppress(KeyboardInterrupt),
        connect(url) as client,
        client.watch(key, prefix=prefix, revision=revision, timeout=timeout) as events,
    ):
        for number, event in enumerate(events, 1):
            if as_json:
                click.echo(json.dumps(_event_json(event), ensure_ascii=False))
            else:
                value = f" = {_shortened(event.value)}" if event.kind.name == "PUT" else ""
                click.echo(f"{event.revision} {event.kind.name.lower()} {readable_key(event.key)}{value}")
            if number == count:
                break


def _event_json(event: Event) -> dict[str, Any]:
    return document(
        kind=event.kind.name.lower(), key=event.key, value=event.value, revision=event.revision, version=event.version,
        session=event.session,
    )  # fmt: skip
