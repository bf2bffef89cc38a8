"""The data of a node: directory, log and snapshots, opened and checked together.

Log and snapshots must fit: a log that begins after entry n needs a snapshot that contains entry n. Nothing here depends
on Raft or the store.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import Literal

from quorate.errors import InvalidArgument, StorageError
from quorate.storage._storage import Faults, Log, sync_directory
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.meta import SnapshotMeta
from quorate.storage.snapshots import Snapshots

__all__ = ["Restart", "Storage"]


@dataclass(frozen=True)
class Restart:
    """The state with which a node starts.

    ``hard_state`` is (term, vote or 0, commit index). The store begins with ``snapshot`` (None: empty). ``base`` is
    (term, index) of the entry before the first one in the log. It may be older than the snapshot, because the log keeps
    some entries for slow followers. ``last`` is (term, index) of the last entry.
    """

    hard_state: tuple[int, int, int]
    snapshot: SnapshotMeta | None
    base: tuple[int, int]
    last: tuple[int, int]


class Storage:
    """The data of one node: ``directory`` (None in memory), ``log``, ``snapshots``, ``restart`` and ``report``.

    With ``durability="memory"`` there are no files, and every start is empty and has a new incarnation. Raises
    ConfigError if another process has the directory open, StorageError if something in it is damaged or missing. A
    context manager.

    >>> with Storage(None, node=1, durability="memory") as storage:
    ...     storage.log.wait(storage.log.append([(1, b"x")], hard_state=(1, 1, 0)))
    (1, 1)
    """

    def __init__(
        self,
        path: str | os.PathLike[str] | None,
        *,
        node: int | None = None,
        name: str | None = None,
        cluster: bytes | None = None,
        durability: Literal["fsync", "memory"] = "fsync",
        create: bool = True,
        segment_bytes: int | None = None,
        notify_fd: int = -1,
        progress: Callable[[int, int], object] | None = None,
        faults: Faults | None = None,
    ) -> None:
        self.report: list[str] = []
        self.directory: DataDirectory | None = None
        if durability == "memory":
            if node is None:
                raise InvalidArgument('cannot use durability="memory" without the id of the node: pass node=')
            identity = Identity.new(cluster=cluster, node=node, name=name or "")
            self.log = Log(None, identity=identity, notify_fd=notify_fd)
            self.snapshots = Snapshots(None, identity=identity)
            self.restart = Restart((0, 0, 0), None, (0, 0), (0, 0))
            return
        if durability != "fsync":
            raise InvalidArgument(f'invalid durability {durability!r}: expected "fsync" or "memory"')
        if path is None:
            raise InvalidArgument('cannot use durability="fsync" without a path: pass one, or durability="memory"')
        self.directory = DataDirectory(path, node=node, name=name, cluster=cluster, create=create, faults=faults)
        try:
            if not create and not self.directory.committed:
                raise StorageError("the directory is not complete: its first start was interrupted", file=str(path))
            self.snapshots = Snapshots(self.directory, faults=faults)
            # A killed process may have renamed a snapshot and not synced the directory. The log relies on that name.
            sync_directory(self.directory.snapshot_path, faults)

            def open_log() -> Log:
                return Log(
                    self.directory,
                    segment_bytes=segment_bytes,
                    notify_fd=notify_fd,
                    progress=progress,
                    faults=faults,
                )

            self.log = open_log()
            try:
                self.report += self.log.report
                snapshot = self._newest_snapshot()
                if snapshot is not None and self._finish_install(snapshot):
                    self.log.close()
                    self.log = open_log()
                self.restart = self._restart(snapshot)
            except BaseException:
                self.log.close()
                raise
        except BaseException:
            self.directory.close()
            raise

    @property
    def identity(self) -> Identity:
        """The cluster and node of the data."""
        identity = self.log.identity
        assert identity is not None
        return identity

    def _newest_snapshot(self) -> SnapshotMeta | None:
        """Return the newest snapshot that is not damaged, if the log has the entries after it."""
        recovered = self.log.recovered
        assert recovered is not None
        base_term, base_index = recovered.base
        for term, index in reversed(self.snapshots.list()):
            if index < base_index:
                break
            try:
                with self.snapshots.open(term=term, index=index) as reader:
                    return reader.meta
            except StorageError as error:
                older = [other for _, other in self.snapshots.list() if base_index <= other < index]
                if not older and base_index:
                    raise
                if index > recovered.last[1]:
                    raise
                self.report.append(f"{error}; it is not needed, because the log still has its entries")
        if base_index:
            raise StorageError(
                f"the log begins after entry {base_index} of term {base_term}, and no snapshot reaches that far",
                file=self.snapshots.directory.snapshot_path if self.snapshots.directory else None,
                advice="Restore the newest snapshot file from a copy; or remove this node and add it again",
            )
        return None

    def _finish_install(self, snapshot: SnapshotMeta) -> bool:
        """Let a received snapshot replace the log, if a crash came before that. Returns whether it did."""
        recovered = self.log.recovered
        assert recovered is not None
        if snapshot.index <= recovered.last[1] and recovered.term_of(snapshot.index) == snapshot.term:
            return False
        term, vote, commit = recovered.hard_state
        if snapshot.index <= commit:
            raise StorageError(
                f"the snapshot at entry {snapshot.index} contradicts the log, which has another committed entry there",
                file=self.snapshots.directory.snapshot_path if self.snapshots.directory else None,
                advice="Files of different directories were mixed: restore the right ones",
            )
        if snapshot.term > term:
            term, vote = snapshot.term, 0
        self.log.append(reset=(snapshot.term, snapshot.index), hard_state=(term, vote, snapshot.index))
        self.log.wait()
        self.report.append(f"completed the interrupted installation of the snapshot at entry {snapshot.index}")
        return True

    def _restart(self, snapshot: SnapshotMeta | None) -> Restart:
        recovered = self.log.recovered
        assert recovered is not None
        return Restart(recovered.hard_state, snapshot, recovered.base, recovered.last)

    def begin_in_memory(self, *, term: int, index: int, configuration: bytes, content: Iterable[bytes]) -> None:
        """Let a new storage without files begin with a snapshot, as that of a recovered cluster does."""
        writer = self.snapshots.create(term=term, index=index, configuration=configuration, configuration_index=index)
        for part in content:
            writer.write(part)
        writer.finish()
        self.log.wait(self.log.append(reset=(term, index), hard_state=(term, 0, index)))
        self.restart = Restart((term, 0, index), writer.meta, (term, index), (term, index))

    def entries(self) -> list[tuple[int, int, int, bytes]]:
        """Return the entries that the log had when it was opened: (index, term, kind, bytes)."""
        return list(self.entries_after(0))

    def entries_after(self, index: int) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield those of :meth:`entries` that follow an index. They are read from the files, a few at a time."""
        if self.log.recovered is not None:
            yield from self.log.recovered.entries_after(index)

    def content(self) -> Iterator[bytes]:
        """Yield the content of the snapshot in :attr:`restart`, one chunk at a time."""
        snapshot = self.restart.snapshot
        if snapshot is not None:
            with self.snapshots.open(term=snapshot.term, index=snapshot.index) as reader:
                yield from reader.chunks()

    def close(self) -> None:
        """Close log, snapshots and directory."""
        self.log.close()
        self.snapshots.close()
        if self.directory is not None:
            self.directory.close()

    def __enter__(self) -> Storage:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Storage({self.identity!r}, {self.log!r}, {self.snapshots!r})"
