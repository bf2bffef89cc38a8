"""The settings of a node with ``peers``, as people write them."""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from quorate._switches import check_switch
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError
from quorate.limits import MEMBERS_MAX

__all__ = ["PORT", "WILDCARDS", "Settings", "parse_cluster", "parse_settings", "review_without_peers"]

PORT: Final = 7400
WILDCARDS: Final = ("0.0.0.0", "::")
ADDRESS_BYTES_MAX: Final = 255
ZONE_BYTES_MAX: Final = 255


@dataclass(frozen=True)
class Settings:
    """What ``quorate.Node`` says about its arguments of these names. An empty text means that one was not given."""

    peers: tuple[str, ...]
    size: int = 3
    cluster: str = ""
    replace_after: float = 60.0
    advertise: str = ""
    quiet_seconds: float = 1.0
    """A member that is silent for this long does not answer. It is longer if elections take longer."""
    store_bytes_max: int = 0
    """See `Card`."""
    zone: str = ""
    voter: bool = True
    is_durable: bool = True
    """Whether the node stores its log on a disk."""
    is_continued: bool = False
    boot_id: str = ""
    """For these two, see `Card`."""

    @cached_property
    def peers_hash(self) -> str:
        """A short text by which nodes with the same ``peers`` recognize each other."""
        return hashlib.blake2b(",".join(sorted(self.peers)).lower().encode(), digest_size=8).hexdigest()


def parse_settings(
    peers: Iterable[str],
    *,
    size: int | None,
    cluster: str | None,
    replace_after: float | None,
    advertise: str | None,
    zone: str | None,
    voter: bool | None,
    is_durable: bool,
    election_seconds: float,
) -> Settings:
    """Return checked settings, or raise ConfigError. None stands for the default."""
    size = Settings.size if size is None else size
    if type(size) is not int or not 1 <= size <= MEMBERS_MAX:
        raise ConfigError(f"invalid size {size!r}: expected the number of nodes that form the cluster, such as 3")
    replace_after = Settings.replace_after if replace_after is None else replace_after
    if type(replace_after) not in (int, float) or not replace_after > 0:
        raise ConfigError(f"invalid replace_after {replace_after!r}: expected a number of seconds above 0")
    check_switch("voter", voter, ConfigError)
    return Settings(
        peers=tuple(dict.fromkeys(_reachable_address("peers", peer) for peer in peers)),
        size=size,
        cluster=parse_cluster(cluster),
        replace_after=replace_after,
        advertise=_reachable_address("advertise", advertise) if advertise else "",
        quiet_seconds=max(Settings.quiet_seconds, 2 * election_seconds),
        zone=_zone_name(zone),
        voter=voter is None or bool(voter),
        is_durable=is_durable,
    )


def parse_cluster(cluster: str | None) -> str:
    """Return the setting ``cluster`` as `quorate status` shows it, or raise ConfigError."""
    cluster = str(cluster or "").strip().lower()
    if cluster and not re.fullmatch("[0-9a-f]{32}", cluster):
        raise ConfigError(
            f"invalid cluster {cluster!r}: expected the 32 hexadecimal digits that `quorate status` shows"
        )
    return cluster


def review_without_peers(settings: Mapping[str, object], *, founds_alone: bool) -> None:
    """Log which of these settings a node without ``peers`` ignores.

    Raises ConfigError if they speak of other nodes, although the node is about to form a cluster of its own.
    """
    if founds_alone and (settings["size"] not in (None, 1) or settings["voter"] is False):
        name = "voter" if settings["voter"] is False else "size"
        raise ConfigError(
            f"the setting `{name}` is {settings[name]}, but without `peers` this node would form a cluster of its own; "
            f"set `peers`, or remove `{name}`"
        )
    for name, value in settings.items():
        if value is not None:
            logging.getLogger("quorate.node").warning(f"the setting {name} is ignored: it applies only with `peers`")


def _zone_name(zone: str | None) -> str:
    """Return the form in which zones are compared.

    >>> _zone_name(" Rack-1 "), _zone_name(None)
    ('rack-1', '')
    """
    if zone is None:
        return ""
    if not isinstance(zone, str) or not zone.strip().isprintable() or len(zone.strip().encode()) > ZONE_BYTES_MAX:
        raise ConfigError(f"invalid zone {zone!r}: expected a name of at most {ZONE_BYTES_MAX} bytes, such as 'rack-1'")
    return zone.strip().lower()


def _reachable_address(setting: str, text: str) -> str:
    """Return an address with its port.

    >>> _reachable_address("peers", "quorate://nodes.internal"), _reachable_address("peers", " [::1] ")
    ('nodes.internal:7400', '[::1]:7400')
    """
    written = str(text).strip().removeprefix("quorate://")
    address = parse_address(written, default_port=PORT)
    if address.host in WILDCARDS:
        raise ConfigError(f"invalid address {text!r} in {setting}: nobody can connect to it; write that of a host")
    if re.search(r"[^\w.:%-]", address.host) or len(str(address).encode()) > ADDRESS_BYTES_MAX:
        raise ConfigError(f"invalid address {text!r} in {setting}: expected host:port, [IPv6]:port or unix:/path")
    return str(address)
