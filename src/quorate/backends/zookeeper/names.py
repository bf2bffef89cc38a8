"""How keys are stored as nodes of ZooKeeper.

Slashes in a key make directories, and the last part is a node whose name ends with "="::

    billing/config/rate         /billing/config/rate=
    .quorate/queue/jobs/i/7/c   /.quorate/queue/jobs/i/7%2Fc=

So a key and a directory never have the same name, and names that this rule cannot produce are ignored. Below
`.quorate/` only the first directories exist, because recipes read and watch them as a whole. Directories are
containers, which ZooKeeper deletes when they are empty.
"""

from __future__ import annotations

import functools
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from quorate.backends.service import KeyRow
from quorate.client.keys import prefix_end

__all__ = ["base_of", "children_of", "directory_of", "generation_of", "path_of", "row_of"]

GENERATIONS: Final = 256
"""Generation nodes of a namespace. With more of them, fewer transactions conflict by chance."""
PLAIN_LEAF: Final = re.compile(r"[A-Za-z0-9_.~-]*=")
PLAIN_KEY: Final = re.compile(rb"[A-Za-z0-9_.~/-]*")


def _quote(leaf: bytes) -> str:
    """Percent-encode the last part of a key, with a fast path for keys in which only slashes need encoding."""
    return leaf.decode().replace("/", "%2F") if PLAIN_KEY.fullmatch(leaf) else quote_from_bytes(leaf, safe="")


def _node_name(name: bytes) -> str:
    if name in (b"", b".", b"..", b"zookeeper"):  # invalid or reserved names
        return f"%{name[:1].hex().upper()}{name[1:].decode()}" if name else "%"
    return quote_from_bytes(name, safe="")


def _split(key: bytes) -> tuple[list[bytes], bytes]:
    """Return the directories of a key, and the rest."""
    parts = key.split(b"/")
    depth = len(parts) - 1
    if b".quorate" in parts[:-1]:
        depth = min(depth, parts.index(b".quorate") + 4)
    return parts[:depth], b"/".join(parts[depth:])


def directory_of(parts: Sequence[bytes]) -> str:
    """Return the path of a directory, or an empty string for the root."""
    return _join(tuple(parts))


@functools.lru_cache(maxsize=64)
def _join(parts: tuple[bytes, ...]) -> str:
    return "".join(f"/{_node_name(part)}" for part in parts)


@functools.lru_cache(maxsize=256)
def path_of(key: bytes) -> str:
    """Return the path of the node of a key.

    >>> path_of(b"billing/config/rate"), path_of(b".quorate/queue/jobs/i/7/c")
    ('/billing/config/rate=', '/.quorate/queue/jobs/i/7%2Fc=')
    """
    parts, leaf = _split(key)
    return f"{directory_of(parts)}/{_quote(leaf)}="


def base_of(start: bytes, end: bytes) -> list[bytes]:
    """Return the deepest directory that contains a range."""
    parts, _ = _split(start)
    while parts:
        last = prefix_end(b"/".join(parts) + b"/")
        if end and (not last or end <= last):
            break
        parts = parts[:-1]
    return parts


def _overlaps(prefix: bytes, start: bytes, end: bytes) -> bool:
    """Return whether a range can contain keys with a prefix."""
    last = prefix_end(prefix)
    return (not last or last > start) and (not end or prefix < end)


def _is_leaf(name: str, key: bytes, depth: int) -> bool:
    """Return whether a key is stored under this name. "YQ==" and "%61=" are names of other programs."""
    if PLAIN_LEAF.fullmatch(name):
        return True
    parts, leaf = _split(key)
    return len(parts) == depth and _quote(leaf) == name[:-1]


def generation_of(root: str, path: str) -> str:
    """Return the path of the generation node that clients with the directory ``root`` use for a node."""
    return f"{root}/.quorate/backend/generations/{zlib.crc32(path.encode()) % GENERATIONS}"


def children_of(parts: Sequence[bytes], names: Iterable[str], start: bytes, end: bytes) -> Iterator[tuple[bytes, bool]]:
    """Yield the children of a directory in a range: (name, True) for a directory, and (key, False) for a key."""
    prefix = b"/".join([*parts, b""])
    for name in names:
        if not parts and name == "zookeeper":
            continue  # reserved by ZooKeeper
        if name.endswith("="):
            key = prefix + unquote_to_bytes(name[:-1].replace("%2F", "/"))
            if start <= key and (not end or key < end) and _is_leaf(name, key, len(parts)):
                yield key, False
        else:
            below = b"" if name == "%" else unquote_to_bytes(name)
            if _node_name(below) == name and b"/" not in below and _overlaps(prefix + below + b"/", start, end):
                yield below, True


def row_of(key: bytes, value: bytes | None, stat: Any, stamp: int | None) -> KeyRow:
    """Return the row of a node. ``stamp`` is the version of its generation node."""
    owner = stat.ephemeralOwner & (1 << 63) - 1
    return KeyRow(key, value or b"", stat.czxid, stat.mzxid, stat.version + 1, owner, stamp)
