"""The memory limit of this process, and the size of the store that fits into it. `memory_guard.py` enforces that."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from quorate._process.system import is_in_memory
from quorate.config import RaftConfig

__all__ = [
    "CAPACITY_MIN",
    "MIB",
    "PROCESS_BYTES",
    "RESERVE_BYTES",
    "MemoryBudget",
    "describe_shortage",
    "find_budget",
    "read_memory_limit",
    "read_memory_use",
]

MIB: Final = 1 << 20
PROCESS_BYTES: Final = 64 * MIB
"""The interpreter, and the history for watches."""
SEGMENTS_BYTES: Final = 128 * MIB
"""The four files of a log that may hold no entries that count: the first, the last, and two for later use."""
RESERVE_BYTES: Final = 16 * MIB
"""The smallest reserve of a full store (`store/keys.pxi`)."""
CAPACITY_MIN: Final = 4 * MIB
_UNLIMITED: Final = 1 << 60  # cgroups 1 has no word for it


class MemoryBudget(NamedTuple):
    """How a node divides its memory limit.

    >>> MemoryBudget(256 * MIB).capacity // MIB, MemoryBudget(1024 * MIB).capacity // MIB
    (45, 320)
    """

    limit: int
    is_durable: bool = True
    has_files_in_memory: bool = False
    """Whether the data directory is on tmpfs, so that the limit counts its files."""

    @property
    def capacity(self) -> int:
        """The size up to which the store may grow."""
        room = self.limit - self.limit // 8 - PROCESS_BYTES
        if not self.is_durable:
            # Two versions of the store and their trees, a log of twice its size, and the last two snapshots.
            capacity = room // 7
        elif self.has_files_in_memory:
            # The store and what a snapshot holds, three snapshots, and a log that is kept for a follower.
            capacity = (room - SEGMENTS_BYTES) // 9
        else:
            # A node needs most when it builds a received store beside its own. With the smallest keys, the two and
            # their trees take 2.6 times the size, and the reserve adds a sixteenth. Writing a snapshot needs less.
            # In a small limit, the reserve weighs more.
            capacity = max((self.limit - max(self.limit // 8, 2 * PROCESS_BYTES)) * 5 // 14, room // 5)
        return max(capacity, CAPACITY_MIN)

    @property
    def store_bytes_max(self) -> int:
        """The largest store that this node may join: its own full one, with the reserve used up."""
        return self.capacity + min(max(self.capacity // 16, RESERVE_BYTES) + MIB, self.capacity)

    @property
    def log_growth_max(self) -> int:
        """How much the log may grow during a snapshot. The rows that the snapshot holds may take twice as much."""
        return self.capacity // (4 if self.is_durable else 2)

    def raft_defaults(self) -> dict[str, int]:
        """Return the settings that keep Raft's buffers within their share."""
        names = "snapshot_log_bytes", "max_uncommitted_bytes", "compaction_tail_bytes", "max_inflight_bytes"
        return {name: min(getattr(RaftConfig, name), self.limit // 32) for name in names}

    def fit(self, config: RaftConfig) -> RaftConfig:
        """Return the settings with :meth:`raft_defaults` in place of the usual defaults."""
        defaults: dict[str, Any] = self.raft_defaults()
        unset = {name: size for name, size in defaults.items() if getattr(config, name) == getattr(RaftConfig, name)}
        return dataclasses.replace(config, **unset)


def describe_shortage(room: int, store_bytes: int) -> str:
    """Say that a node is too small for the store, and what to do."""
    return (
        f"its memory limit has room for a store of {room / MIB:,.1f} MiB, and the store has {store_bytes / MIB:,.1f} "
        "MiB; give it more memory, or delete data"
    )


def find_budget(*, is_durable: bool, data_dir: str | os.PathLike[str] | None = None) -> MemoryBudget | None:
    """Return the budget of this process, or None if it has no limit."""
    limit = read_memory_limit()
    if limit is None:
        return None
    return MemoryBudget(limit, is_durable, data_dir is not None and is_in_memory(data_dir))


def read_memory_limit(process: Path = Path("/proc/self")) -> int | None:
    """Return the smallest memory limit of a process's cgroup and its ancestors, or None."""
    limit = min(map(_limit_of, _cgroup_folders(process)), default=_UNLIMITED)
    return limit if limit < _UNLIMITED else None


def read_memory_use(process: Path = Path("/proc/self"), *, with_tmpfs: bool = True) -> int:
    """Return how much of that limit all its processes use. Cached files do not count, because the kernel drops them."""
    # With cgroups 1, a group shows the limits of its ancestors too. So the outermost group with the limit has it.
    folder = min(reversed(list(_cgroup_folders(process))), key=_limit_of, default=None)
    stat = "" if folder is None else _read(folder / "memory.stat")
    sizes = {name: int(size) for name, size in re.findall(r"(?m)^(\w+) (\d+)$", stat)}
    private, tmpfs = ("total_rss", "total_shmem") if "total_rss" in sizes else ("anon", "shmem")
    return sizes.get(private, 0) + (sizes.get(tmpfs, 0) if with_tmpfs else 0)


def _limit_of(folder: Path) -> int:
    limits = [_UNLIMITED]
    # Beyond memory.high, a process is slowed down until it is as good as dead.
    for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
        limits += map(int, re.findall(r"^\d+$", _read(folder / name)))
    # With cgroups 1, this includes the ancestors that a container cannot see.
    limits += map(int, re.findall(r"hierarchical_memory_limit (\d+)", _read(folder / "memory.stat")))
    return min(limits)


def _cgroup_folders(process: Path) -> Iterator[Path]:
    groups = {}
    for controllers, path in re.findall(r"(?m)^\d+:([^:]*):(.*)", _read(process / "cgroup")):
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = Path(path)
    mounts = re.findall(r"(?m)^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)", _read(process / "mountinfo"))
    for root, mount_point, kind, options in mounts:
        if kind in groups and (kind == "cgroup2" or "memory" in options.split(",")):
            with contextlib.suppress(ValueError):  # the mount shows another part of the hierarchy
                group = groups[kind].relative_to(_unescape(root))
                yield from (_unescape(mount_point) / folder for folder in (group, *group.parents))


def _unescape(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
