"""The snapshots of a node: creating, resuming, opening and deleting them.

The content of a snapshot belongs to the store, and the node decides when to create one. Without a data directory, the
newest snapshot is kept in anonymous memory.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
from dataclasses import replace
from typing import BinaryIO, Final

from quorate._process.system import forget_cached
from quorate.errors import InvalidArgument, StorageError
from quorate.storage._storage import (
    Faults,
    SnapshotReader,
    SnapshotWriter,
    begin_writer,
    open_reader,
    remove_file,
    resume_writer,
)
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.meta import CHUNK_BYTES, SnapshotMeta

__all__ = ["Snapshots"]

_NAME: Final = re.compile(r"(\d{16,20})-(\d{16,20})\.(snap|part)")


class Snapshots:
    """The snapshots in a data directory, or with ``directory=None`` and an ``identity``, in memory.

    >>> from quorate.storage import Identity, Snapshots
    >>> snapshots = Snapshots(None, identity=Identity.new(node=1))
    >>> writer = snapshots.create(term=2, index=10, configuration=b"a b c", configuration_index=1)
    >>> writer.write(b"content"); writer.finish()
    >>> with snapshots.open() as reader:
    ...     reader.meta, reader.read(3, 100)
    (SnapshotMeta(term=2, index=10, id=...), b'tent')
    """

    def __init__(
        self, directory: DataDirectory | None, *, identity: Identity | None = None, faults: Faults | None = None
    ) -> None:
        if directory is None and identity is None:
            raise InvalidArgument("cannot keep snapshots in memory without an identity: pass identity=")
        self.directory: Final = directory
        self._identity = identity
        self.faults: Final = faults
        self._in_memory: tuple[SnapshotMeta, int] | None = None

    @property
    def identity(self) -> Identity:
        """The cluster and node of these snapshots."""
        identity = self._identity if self.directory is None else self.directory.identity
        assert identity is not None
        return identity

    def _path(self, index: int, term: int, ending: str) -> str:
        assert self.directory is not None
        return f"{self.directory.snapshot_path}/{index:016d}-{term:016d}.{ending}"

    def _files(self, ending: str) -> list[tuple[int, int, str]]:
        """(index, term, path), oldest first."""
        if self.directory is None:
            return []
        files = []
        for name in os.listdir(self.directory.snapshot_path):
            match = _NAME.fullmatch(name)
            if match and match[3] == ending:
                files.append((int(match[1]), int(match[2]), f"{self.directory.snapshot_path}/{name}"))
        return sorted(files)

    def create(
        self,
        *,
        term: int,
        index: int,
        configuration: bytes,
        configuration_index: int,
        id: int | None = None,
        content_format: int = 0,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> SnapshotWriter:
        """Begin a snapshot that contains the log up to and including (term, index).

        ``id``: of the original, for a copy from another member; None: a new one. Raises StorageError if the disk fails,
        InvalidArgument for sizes that are not valid.
        """
        if index < 1:
            raise InvalidArgument(f"invalid snapshot index {index}: a snapshot contains at least one entry")
        meta = SnapshotMeta(
            term=term,
            index=index,
            configuration=configuration,
            configuration_index=configuration_index,
            id=secrets.randbits(64) | 1 if id is None else id,
            cluster=self.identity.cluster,
            node=self.identity.node,
            incarnation=self.identity.incarnation,
            content_format=content_format,
            chunk_bytes=chunk_bytes,
        )
        return begin_writer(self, meta, None if self.directory is None else self.directory.snapshot_path, self.faults)

    def resume(self, *, term: int, index: int, id: int) -> SnapshotWriter | None:
        """Continue the unfinished snapshot with this id at :attr:`SnapshotWriter.offset`, or return None.

        Deletes an unfinished file with another id or a damaged head.
        """
        if self.directory is None:
            return None
        path = self._path(index, term, "part")
        if not os.path.exists(path):
            return None
        try:
            writer = resume_writer(self, self.directory.snapshot_path, index, term, self.faults)
        except StorageError as error:
            if error.advice is None:  # the disk failed; the file may be good
                raise
            remove_file(path, self.faults)
            return None
        if writer.meta.id == id and writer.meta.cluster == self.identity.cluster:
            return writer
        writer.discard()
        return None

    def _finished(self, writer: SnapshotWriter) -> str | None:
        """Read a new snapshot back, and then delete older and unfinished ones."""
        meta: SnapshotMeta = writer.meta
        if self.directory is None:
            kept = os.dup(writer.descriptor)
            os.set_inheritable(kept, False)
            if self._in_memory is not None:
                os.close(self._in_memory[1])
            self._in_memory = (meta, kept)
            return None
        path = self._path(meta.index, meta.term, "snap")
        forget_cached(writer.descriptor)
        with open_reader(path, faults=self.faults) as reader:
            reader.prove()
        with contextlib.suppress(StorageError):  # the new snapshot is good; the next one tries again
            self.prune(meta.index)
        return path

    def _discarded(self, writer: SnapshotWriter) -> None:
        if writer.path is not None:
            remove_file(writer.path, self.faults)

    def prune(self, index: int) -> list[str]:
        """Delete finished and unfinished snapshots that are older than ``index``. Returns their paths."""
        gone = [path for ending in ("part", "snap") for at, _, path in self._files(ending) if at < index]
        for path in gone:
            remove_file(path, self.faults)
        return gone

    def clean(self, index: int) -> list[str]:
        """Delete snapshots that are older than ``index``, and all unfinished ones. Returns their paths."""
        gone = [path for at, _, path in self._files("snap") if at < index] + [path for *_, path in self._files("part")]
        for path in gone:
            remove_file(path, self.faults)
        return gone

    def list(self) -> list[tuple[int, int]]:
        """Return (term, index) of the finished snapshots, oldest first. Only :meth:`open` finds damage."""
        if self.directory is None:
            return [] if self._in_memory is None else [(self._in_memory[0].term, self._in_memory[0].index)]
        return [(term, index) for index, term, _ in self._files("snap")]

    def open(self, *, term: int | None = None, index: int | None = None) -> SnapshotReader:
        """Open the newest snapshot, or the one at (term, index). Raises StorageError if it is missing or damaged."""
        if self.directory is None:
            if self._in_memory is None:
                raise StorageError("there is no snapshot yet: create one first")
            return open_reader(None, self._in_memory[1], self.faults)
        files = [file for file in self._files("snap") if index in (None, file[0]) and term in (None, file[1])]
        if not files:
            raise StorageError("no such snapshot", file=self.directory.snapshot_path)
        index, term, path = files[-1]
        reader = open_reader(path, faults=self.faults)
        meta: SnapshotMeta = reader.meta
        if (meta.index, meta.term) != (index, term):
            raise StorageError("the file has the name of another snapshot", file=path, offset=16)
        if (meta.cluster, meta.node) != (self.identity.cluster, self.identity.node):
            raise StorageError(
                "the snapshot belongs to another cluster or node",
                file=path,
                offset=16,
                advice="Use `quorate snapshot restore` to create a new cluster from it",
            )
        return reader

    def file(self) -> BinaryIO:
        """Return the snapshot in memory as a file. The caller closes it."""
        assert self._in_memory is not None
        file = os.fdopen(os.dup(self._in_memory[1]), "rb")
        file.seek(0)
        return file

    def meta_here(self, meta: SnapshotMeta) -> SnapshotMeta:
        """Return the description that a copy of the snapshot has in this directory."""
        identity = self.identity
        return replace(meta, cluster=identity.cluster, node=identity.node, incarnation=identity.incarnation)

    def close(self) -> None:
        """Free a snapshot in memory."""
        if self._in_memory is not None:
            with contextlib.suppress(OSError):
                os.close(self._in_memory[1])
            self._in_memory = None

    def __repr__(self) -> str:
        where = "in memory" if self.directory is None else repr(self.directory.snapshot_path)
        return f"Snapshots({where}, {self.list()})"
