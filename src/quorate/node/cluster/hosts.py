"""Which nodes share a host. Containers on one machine have different addresses, but the same boot id."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from quorate.engine.addresses import split_address

__all__ = ["host_of", "hosts_of", "read_boot_id"]

OWN_HOST: Final = ("unix", "127.0.0.1", "::1")


def read_boot_id() -> str:
    """Return the random id that the running kernel has chosen, or an empty string if it does not show one."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


def host_of(address: str) -> str:
    """Return the host of an address.

    >>> [host_of(address) for address in ("10.0.0.1:7400", "[fd00::1]:7400", "Web1:80", "127.0.0.1:1", "unix:/a:b")]
    ['10.0.0.1', 'fd00::1', 'web1', 'localhost', 'localhost']
    """
    host = "unix" if address.startswith("unix:") else split_address(address)[0].lower()
    return "localhost" if host in OWN_HOST else host


def hosts_of(nodes: Sequence[tuple[str, str]]) -> list[str]:
    """Return the name of the host for each address and boot id. Nodes share a host if they have either in common.

    >>> hosts_of([("a:1", "x"), ("b:1", "x"), ("b:2", ""), ("c:1", ""), ("d:1", "")])
    ['a = b', 'a = b', 'a = b', 'c', 'd']
    """
    hosts = [host_of(address) for address, _ in nodes]
    aliases = {host: {host} for host in hosts}
    first_hosts: dict[str, str] = {}
    for host, (_, boot_id) in zip(hosts, nodes, strict=True):
        if boot_id and (first := first_hosts.setdefault(boot_id, host)) not in aliases[host]:
            merged = aliases[first] | aliases[host]
            aliases |= dict.fromkeys(merged, merged)
    return [" = ".join(sorted(aliases[host])) for host in hosts]
