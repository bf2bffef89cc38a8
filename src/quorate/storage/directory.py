"""A data directory: its identity, and the lock that lets one process open it at a time. `layout.py` lists its files.

The directory itself is locked too, because people delete lock files that look stale.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import socket
import weakref
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Final

from quorate._paths import real_directory
from quorate._process.fork_delay import delay_forks
from quorate._process.forks import after_fork
from quorate._process.system import lock_directory, unlock_directory
from quorate.errors import ConfigError, InvalidArgument, StorageError
from quorate.limits import NODE_NAME_MAX
from quorate.storage import layout
from quorate.storage._storage import Faults, checksum, sync_directory, write_file
from quorate.storage.descriptors import above_standard

__all__ = ["FORMAT", "DataDirectory", "Identity"]

FORMAT: Final = 1
"""Version of the layout of a data directory. A node refuses a newer one."""

NO_IDENTITY: Final = (
    "If the first start of the node was interrupted, start it again. Otherwise restore IDENTITY from a backup, or "
    "remove this node from its cluster and add it again with an empty directory"
)
"""Advice for a directory without IDENTITY."""

PRIVATE: Final = 0o700
"""Mode of new directories: only the user of the node may read them."""

_FIRST_LINE: Final = "quorate data directory"


@dataclass(frozen=True)
class Identity:
    """The cluster and node to which data belongs.

    ``incarnation`` is a new random number for every new directory, and for every start of a node without one. With it,
    peers can refuse the vote of a member that has lost its data.

    >>> Identity(cluster=bytes(16), node=1, incarnation=5, name="a")
    Identity(cluster=00000000000000000000000000000000, node=1, incarnation=0000000000000005, name='a')
    """

    cluster: bytes
    node: int
    incarnation: int
    name: str = ""

    def __post_init__(self) -> None:
        if len(self.cluster) != 16:
            raise InvalidArgument(f"invalid cluster id of {len(self.cluster)} bytes: expected 16")
        if not 0 < self.node < 1 << 64:
            raise InvalidArgument(f"invalid node id {self.node}: expected 1 to 2**64 - 1")
        if not 0 < self.incarnation < 1 << 64:
            raise InvalidArgument(f"invalid incarnation {self.incarnation}: expected 1 to 2**64 - 1")
        if len(self.name.encode()) > NODE_NAME_MAX or any(ord(c) < 32 for c in self.name):
            raise InvalidArgument(
                f"invalid node name {self.name!r}: expected at most {NODE_NAME_MAX} bytes of UTF-8, and no control "
                "characters"
            )

    def __repr__(self) -> str:
        return (
            f"Identity(cluster={self.cluster.hex()}, node={self.node}, incarnation={self.incarnation:016x}, "
            f"name={self.name!r})"
        )

    @classmethod
    def new(cls, *, cluster: bytes | None = None, node: int, name: str = "") -> Identity:
        """Return an identity with a new incarnation, and a new cluster id if ``cluster`` is None."""
        return cls(cluster or secrets.token_bytes(16), node, secrets.randbits(64) | 1, name)

    @classmethod
    def of(cls, path: str | os.PathLike[str] | None) -> Identity | None:
        """Return the identity of a data directory, or None if it has none yet. Takes no lock.

        Raises StorageError if the file is damaged, ConfigError if it cannot be read.
        """
        if path is None:
            return None
        file = Path(path) / layout.IDENTITY
        try:
            content = file.read_bytes()
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise ConfigError(
                f"cannot read {file}: {error.strerror}; make the user that runs the node the owner of the directory"
            ) from None
        return cls.decode(content, file=str(file))

    def encode(self) -> bytes:
        """Return the content of the file IDENTITY: lines of text, the last one with a CRC32C of the others."""
        text = (
            f"{_FIRST_LINE}\nformat {FORMAT}\ncluster {self.cluster.hex()}\nnode {self.node}\n"
            f"incarnation {self.incarnation:016x}\nname {self.name}\n"
        ).encode()
        return text + b"crc32c %08x\n" % checksum(text)

    @classmethod
    def decode(cls, data: bytes, *, file: str | None = None) -> Identity:
        """Return the identity in ``data``. Raises StorageError unless :meth:`encode` could have returned it."""
        advice = "The file is damaged or was edited: restore it from a backup"
        try:
            lines = data.decode().split("\n")
            fields = dict(line.split(" ", 1) for line in lines[1:-1])
            if lines[0] != _FIRST_LINE:
                raise ValueError
            version = int(fields["format"])
            if version > FORMAT:
                raise StorageError(
                    f"cannot open a data directory of format {version}: this version of Quorate reads up to {FORMAT}",
                    file=file,
                    offset=0,
                    advice="Start the newer version",
                )
            identity = cls(
                bytes.fromhex(fields["cluster"]), int(fields["node"]), int(fields["incarnation"], 16), fields["name"]
            )
        except ValueError, KeyError:  # InvalidArgument and UnicodeDecodeError are ValueErrors
            raise StorageError("the file is not an identity file", file=file, offset=0, advice=advice) from None
        if identity.encode() != data:
            raise StorageError("the checksum is wrong", file=file, offset=data.rfind(b"crc32c"), advice=advice)
        return identity


_open_locks: weakref.WeakSet[DataDirectory] = weakref.WeakSet()


class DataDirectory:
    """An open data directory, locked until :meth:`close`. A context manager.

    With ``create`` a missing directory is created, with ``cluster`` (16 bytes; None: random), ``node`` and ``name``. An
    existing one must have these values; None fits all.

    Raises ConfigError if another process has the directory open, StorageError if it is damaged or belongs to another
    node.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as path, DataDirectory(path, node=1, name="a") as directory:
    ...     directory.identity.name
    'a'
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        cluster: bytes | None = None,
        node: int | None = None,
        name: str | None = None,
        create: bool = True,
        faults: Faults | None = None,
    ) -> None:
        self.path: Final = real_directory(path)
        self.faults: Final = faults
        self.pid: Final = os.getpid()
        self.holder: Final = f"process {self.pid} on {socket.gethostname()}\n".encode()
        """The content of LOCK."""
        self._root = self._lock = -1
        created: list[Path] = []
        if not self.path.is_dir():
            if not create:
                raise StorageError("the directory does not exist", file=str(self.path))
            created = [folder for folder in (self.path, *self.path.parents) if not folder.exists()]
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.mkdir(mode=PRIVATE)
        elif create:
            self._refuse_foreign()
        try:
            self._take_lock(create)
            identity_path = self.path / layout.IDENTITY
            self.committed = identity_path.exists()
            """Whether the directory is complete. Without IDENTITY its first start was interrupted, and begins again."""
            if self.committed:
                self.identity = Identity.decode(identity_path.read_bytes(), file=str(identity_path))
                self._compare(cluster, node, name)
                if create and name and not self.identity.name:
                    self.replace_identity(replace(self.identity, name=name))
                if create:  # a killed process may have renamed the file and not synced the directory
                    sync_directory(str(self.path), faults)
            elif not create:
                reason = "not a data directory: IDENTITY is missing"
                raise StorageError(reason, file=str(identity_path), advice=NO_IDENTITY)
            elif node is None:
                raise InvalidArgument(f"cannot create {self.path} without the id of its node: pass node=")
            else:
                self.identity = Identity.new(cluster=cluster, node=node, name=name or "")
                for part in (layout.LOG, layout.SNAPSHOTS):
                    (self.path / part).mkdir(mode=PRIVATE, exist_ok=True)
                sync_directory(str(self.path), faults)
                for folder in created:
                    sync_directory(str(folder.parent), faults)
        except BaseException:
            self.close()
            raise

    def _refuse_foreign(self) -> None:
        """Refuse a directory with files of other programs, because the path is probably wrong."""
        names = {path.name for path in self.path.iterdir()}
        if layout.IDENTITY in names or layout.LOCK in names or names <= {"lost+found", *layout.FIRST_FILES}:
            return
        raise ConfigError(
            f"cannot use {self.path} as data directory: it is not empty, and has no data of Quorate (but "
            f"{min(names)!r}). Choose another path, or an empty directory"
        )

    def _take_lock(self, create: bool) -> None:
        path = self.path / layout.LOCK
        if not create and not path.exists() and not (self.path / layout.IDENTITY).exists():
            raise StorageError("not a data directory: LOCK is missing", file=str(path))
        _open_locks.add(self)
        with delay_forks():
            self._root = above_standard(os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        try:
            lock_directory(self._root)
        except BlockingIOError:
            raise self._in_use() from None
        except OSError:
            pass  # some network file systems lock only files that are open for writing
        with delay_forks():
            self._lock = above_standard(os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_CREAT, 0o644))
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise self._in_use() from None
        if create:  # tools that only read leave it as it is
            with contextlib.suppress(OSError):  # the disk may be full; only the lock matters
                os.ftruncate(self._lock, 0)
                os.write(self._lock, self.holder)

    def _in_use(self) -> ConfigError:
        others = [other for other in list(_open_locks) if other is not self and not other.closed]
        if any(os.path.sameopenfile(self._root, other._root) for other in others):
            return ConfigError(
                f"the data directory {self.path} is already open in this process: stop the node that uses it, or "
                "choose another directory"
            )
        holder = ""
        with contextlib.suppress(OSError):
            holder = (self.path / layout.LOCK).read_bytes()[:200].decode(errors="replace").strip()
        return ConfigError(
            f"the data directory {self.path} is open in another process"
            + (f" ({holder})" if holder else "")
            + ". Run one node per host: share it by Node(…, shared=True), or connect by quorate.connect(…)"
        )

    def _compare(self, cluster: bytes | None, node: int | None, name: str | None) -> None:
        for kind, expected, actual in (
            ("cluster", cluster, self.identity.cluster),
            # A directory may be restored without the name of its node.
            ("node", name, self.identity.name or None),
            ("node", node, self.identity.node),
        ):
            if expected is not None and actual is not None and expected != actual:
                shown = [value.hex() if isinstance(value, bytes) else repr(value) for value in (actual, expected)]
                raise StorageError(
                    f"the directory belongs to {kind} {shown[0]}, not {shown[1]}",
                    file=str(self.path / layout.IDENTITY),
                    advice="Start each node with its own name and directory. Do not empty the directory: a member that "
                    "loses its data has to be removed from its cluster and added again",
                )

    @property
    def log_path(self) -> str:
        """Path of the segments."""
        return str(self.path / layout.LOG)

    @property
    def snapshot_path(self) -> str:
        """Path of the snapshots."""
        return str(self.path / layout.SNAPSHOTS)

    @property
    def descriptors(self) -> tuple[int, int]:
        """The locked descriptors of the directory and of LOCK, for the watchdog of the log."""
        return self._root, self._lock

    def commit(self) -> None:
        """Write IDENTITY. From now on the directory is complete, and a missing log is an error."""
        write_file(str(self.path / layout.IDENTITY), self.identity.encode(), self.faults)
        self.committed = True

    def replace_identity(self, identity: Identity) -> None:
        """Change the cluster or node of the directory. The caller has rewritten the log."""
        self.identity = identity
        self.commit()

    def close(self) -> None:
        """Release the lock. A second call does nothing."""
        self._close(unlocks=os.getpid() == self.pid)

    def _close(self, *, unlocks: bool) -> None:
        # Parent and child share the open file, which has the lock. Closing it leaves the lock to the other one. So the
        # parent unlocks it first, in case a new child has not closed its copy yet.
        lock, root = self._lock, self._root
        self._lock = self._root = -1
        for descriptor, unlock in (lock, _unlock_file), (root, unlock_directory):
            if descriptor >= 0:
                if unlocks:
                    with contextlib.suppress(OSError):
                        unlock(descriptor)
                with contextlib.suppress(OSError):
                    os.close(descriptor)

    @property
    def closed(self) -> bool:
        """Whether the lock was released."""
        return self._lock < 0

    def __enter__(self) -> DataDirectory:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"DataDirectory({str(self.path)!r}, {self.identity!r}{', closed' if self.closed else ''})"


def _unlock_file(descriptor: int) -> None:
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def _after_fork() -> None:
    for directory in list(_open_locks):
        directory._close(unlocks=False)


after_fork(_after_fork)
