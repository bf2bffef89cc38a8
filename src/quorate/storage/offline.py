"""Tools for a data directory without a running node: check it, back it up, or create a new cluster from it.

The content of snapshots and entries belongs to the store, which passes a function for it. No tool changes the directory
that it reads: a recovery builds a new one beside it, and keeps the old one under another name.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from quorate._process.system import exchange_names
from quorate.errors import ConfigError, InvalidArgument, StorageError
from quorate.storage import layout
from quorate.storage._storage import Log, Replayed, open_reader, replay, sync_directory
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.meta import SnapshotMeta
from quorate.storage.snapshots import Snapshots
from quorate.storage.storage import Storage
from quorate.storage.whole_file import whole_file

__all__ = [
    "Check",
    "Fold",
    "NewCluster",
    "abandon_recovery",
    "check_directory",
    "is_recovering",
    "recover",
    "restore_snapshot",
    "save_snapshot",
]

LOST_AND_FOUND: Final = "lost+found"
"""The directory that mkfs creates at the root of a volume."""

_RECOVERING: Final = ".recovering"
"""The folder in which a recovery in place builds the new files."""

_CONFIGURATION: Final = 2
"""Kind of an entry with a configuration: ENTRY_CONFIGURATION in csrc/entry.h."""

Entry = tuple[int, int, int, bytes]
Fold = Callable[[Iterator[bytes], Iterable[Entry], int], Iterable[bytes]]
"""(content of a snapshot, entries after it, new index) → content at the new index. Provided by the store."""


@dataclass
class Check:
    """The result of :func:`check_directory`. ``problems`` is empty if the directory is not damaged."""

    path: str
    identity: Identity | None = None
    hard_state: tuple[int, int, int] | None = None
    base: tuple[int, int] | None = None
    last: tuple[int, int] | None = None
    records: int = 0
    entries: int = 0
    segments: list[dict[str, Any]] = field(default_factory=list)
    snapshots: list[dict[str, Any]] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    problems: list[dict[str, Any]] = field(default_factory=list)

    @property
    def whole(self) -> bool:
        """Whether a node can start with the directory."""
        return not self.problems

    def document(self) -> dict[str, Any]:
        """Return the result as a dict for JSON."""

        def position(entry: tuple[int, int] | None) -> dict[str, int] | None:
            return None if entry is None else {"term": entry[0], "index": entry[1]}

        identity = self.identity
        return {
            "path": self.path,
            "whole": self.whole,
            "identity": None
            if identity is None
            else {
                "cluster": identity.cluster.hex(),
                "node": identity.node,
                "name": identity.name,
                "incarnation": f"{identity.incarnation:016x}",
            },
            "hard_state": None
            if self.hard_state is None
            else dict(zip(("term", "vote", "commit"), self.hard_state, strict=True)),
            "base": position(self.base),
            "last": position(self.last),
            "records": self.records,
            "entries": self.entries,
            "segments": self.segments,
            "snapshots": self.snapshots,
            "notices": self.notices,
            "problems": self.problems,
        }

    def _problem(self, error: StorageError) -> None:
        self.problems.append(
            {"file": error.file, "offset": error.offset, "reason": error.reason, "advice": error.advice}
        )


def check_directory(path: str | os.PathLike[str], *, progress: Callable[[int, int], object] | None = None) -> Check:
    """Check all records and snapshots of a data directory. Changes nothing.

    ``progress`` is called with the number of files read, and of all. Raises ConfigError if the path is not a data
    directory, or a process has it open. Damage is reported in the result.
    """
    check = Check(str(path))
    where = Path(os.path.abspath(path))
    if not (where / layout.LOG).is_dir():
        raise ConfigError(f"{where} is not a data directory: it has no folder log")
    if irregular := _irregular(where):
        advice = "Move it away: a data directory has only regular files"
        check._problem(StorageError("not a regular file", file=str(irregular), advice=advice))
        return check
    names = []
    if (where / layout.SNAPSHOTS).is_dir():
        names = sorted(name for name in os.listdir(where / layout.SNAPSHOTS) if name.endswith(".snap"))
    else:
        advice = "Restore the folder from a copy, or remove this node and add it again with an empty directory"
        check._problem(
            StorageError("the folder of snapshots is missing", file=str(where / layout.SNAPSHOTS), advice=advice)
        )
    segments = len([name for name in os.listdir(where / layout.LOG) if name.endswith(".log")])
    whole = segments + len(names)

    def step(done: int) -> None:
        if progress is not None:
            progress(done, whole)

    directory: DataDirectory | None = None
    try:
        try:
            directory = DataDirectory(where, create=False)
            check.identity = directory.identity
        except StorageError as error:
            check._problem(error)
        try:
            log = replay(str(where / layout.LOG), progress=lambda done, _: step(done))
        except StorageError as error:
            check._problem(error)
        else:
            _describe(check, log)
        for number, name in enumerate(names):
            file = str(where / layout.SNAPSHOTS / name)
            try:
                with open_reader(file) as reader:
                    reader.prove()
                    meta: SnapshotMeta = reader.meta
                    check.snapshots.append(
                        {
                            "file": file,
                            "term": meta.term,
                            "index": meta.index,
                            "bytes": reader.size,
                            "configuration_index": meta.configuration_index,
                            "id": f"{meta.id:016x}",
                        }
                    )
                    if check.identity and (meta.cluster, meta.node) != (check.identity.cluster, check.identity.node):
                        raise StorageError("the snapshot belongs to another cluster or node", file=file, offset=16)
            except StorageError as error:
                check._problem(error)
            step(segments + number + 1)
    finally:
        if directory is not None:
            directory.close()
    if check.base is not None and check.base[1] > max((snapshot["index"] for snapshot in check.snapshots), default=0):
        check._problem(
            StorageError(
                f"the log begins after entry {check.base[1]}, and no undamaged snapshot reaches that far",
                file=str(where / layout.SNAPSHOTS),
                advice="Restore the newest snapshot file from a copy; or remove this node and add it again",
            )
        )
    return check


def _irregular(where: Path) -> Path | None:
    """Return a pipe, device or socket in the directory, or None. Opening one could wait forever."""
    for folder in (where, where / layout.LOG, where / layout.SNAPSHOTS):
        for path in sorted(folder.iterdir()) if folder.is_dir() else ():
            mode = path.lstat().st_mode
            if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode) and not (stat.S_ISLNK(mode) and path.is_file()):
                return path
    return None


def _describe(check: Check, log: Any) -> None:
    check.hard_state, check.base, check.last = log.hard_state, log.base, log.last
    check.records, check.entries = log.records, log.last[1] - log.base[1]
    for file, sequence, last_index, sealed, end in log.segments:
        check.segments.append(
            {"file": file, "sequence": sequence, "begins_after": last_index, "sealed": sealed, "end": end}
        )
    if not log.segments:
        check._problem(StorageError("the log has no segment", file=check.path))
    identity = check.identity
    owner = (log.cluster, log.node, log.incarnation)
    if identity and log.segments and owner != (identity.cluster, identity.node, identity.incarnation):
        check._problem(
            StorageError("the log belongs to another cluster, node or incarnation", file=log.segments[0][0], offset=32)
        )
    if log.cut is not None:
        file, offset, length, reason = log.cut
        check.notices.append(
            f"{file}, offset {offset}: an incomplete last write of {length} bytes ({reason}); the next start removes it"
        )
    if log.orphan is not None:
        check.notices.append(f"{log.orphan}: an empty segment after an interrupted change; the next start removes it")


def save_snapshot(
    path: str | os.PathLike[str], target: str | os.PathLike[str], *, fold: Fold | None = None
) -> tuple[SnapshotMeta, int]:
    """Write the newest snapshot of a data directory to a file, and read it back.

    With ``fold`` the file also contains all later entries of the log, so a directory without a snapshot can be saved
    too. Returns the description of the snapshot, and the last index of the log. Raises StorageError if the directory
    is damaged, InvalidArgument if the target exists.
    """
    with whole_file(Path(target)) as temporary, DataDirectory(path, create=False) as directory:
        log = replay(directory.log_path)
        identity = directory.identity
        if (log.cluster, log.node, log.incarnation) != (identity.cluster, identity.node, identity.incarnation):
            raise StorageError("the log belongs to another cluster, node or incarnation", file=directory.log_path)
        snapshots = Snapshots(directory)
        folded = _fold_log(snapshots, log, fold) if fold is not None else None
        with (folded or snapshots).open() as reader:
            reader.prove()
            meta: SnapshotMeta = reader.meta
            with open(temporary, "wb") as out:
                if reader.path is not None:
                    with open(reader.path, "rb") as source:
                        shutil.copyfileobj(source, out)
                elif folded is not None:
                    with folded.file() as source:
                        shutil.copyfileobj(source, out)
        if folded is not None:
            folded.close()
        with open_reader(str(temporary)) as reader:
            reader.prove()
    return meta, log.last[1]


def _fold_log(snapshots: Snapshots, log: Replayed, fold: Fold) -> Snapshots | None:
    """Return a snapshot in memory at the end of the log, or None if the log adds nothing to the newest snapshot.

    The stored commit index lags behind the writes that were acknowledged. So all entries count, as in a recovery.
    """
    last_term, last_index = log.last
    start, start_term, configuration, configuration_index, content_format = 0, 0, b"", 0, 0
    with contextlib.ExitStack() as stack:
        content: Iterator[bytes] = iter(())
        if snapshots.list():
            reader = stack.enter_context(snapshots.open())
            reader.prove()
            meta: SnapshotMeta = reader.meta
            start, start_term, content = meta.index, meta.term, reader.chunks()
            configuration, configuration_index = meta.configuration, meta.configuration_index
            content_format = meta.content_format
        if last_index <= start:
            return None
        if log.base[1] > start:
            raise StorageError(f"the log begins after entry {log.base[1]}, and no snapshot reaches that far")
        if start and log.term_of(start) != start_term:  # Raft §7: the leader's snapshot has replaced this log
            return None
        for index, _, kind, data in log.entries_after(start):
            if kind == _CONFIGURATION:
                configuration, configuration_index = data, index
        folded = Snapshots(None, identity=snapshots.identity)
        writer = folded.create(
            term=last_term,
            index=last_index,
            configuration=configuration,
            configuration_index=configuration_index,
            content_format=content_format,
        )
        for part in fold(content, log.entries_after(start), last_index):
            writer.write(part)
        writer.finish()
    return folded


@dataclass(frozen=True)
class NewCluster:
    """The result of :func:`restore_snapshot` and :func:`recover`: the data directory of a new cluster."""

    identity: Identity
    term: int
    index: int
    """The new cluster continues after this index."""
    old_index: int
    """The last entry of the old cluster that it contains."""
    old_commit: int
    """The last entry that was known to be committed. Later ones may or may not have been."""
    kept: str | None = None
    """Path of the old directory."""


def _begin(
    path: Path, identity: Identity, *, term: int, index: int, configuration: bytes, content: Iterable[bytes],
    content_format: int, segment_bytes: int | None,
) -> None:  # fmt: skip
    """Create a data directory that begins with a snapshot. A crash leaves one without IDENTITY."""
    with DataDirectory(path, cluster=identity.cluster, node=identity.node, name=identity.name) as directory:
        directory.identity = identity
        writer = Snapshots(directory).create(
            term=term,
            index=index,
            configuration=configuration,
            configuration_index=index,
            content_format=content_format,
        )
        for part in content:
            writer.write(part)
        writer.finish()
        with Log(directory, segment_bytes=segment_bytes) as log:
            log.append(reset=(term, index), hard_state=(term, 0, index))
            log.wait()


def restore_snapshot(
    file: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    node: int,
    name: str = "",
    cluster: bytes | None = None,
    configuration: bytes,
    fold: Fold,
    base: int = 0,
    segment_bytes: int | None = None,
) -> NewCluster:
    """Make the data directory ``path`` of a new cluster from a snapshot file.

    Restore each member of the new cluster from the same file, with the same ``cluster`` (16 bytes; None: random) and
    ``configuration``. Raises StorageError if the file is damaged, InvalidArgument if the directory is not empty. The
    ``lost+found`` of a volume does not count. The new log begins after the index ``base``, unless the file is above it.
    """
    goal = Path(os.path.abspath(path))
    if not os.path.isfile(file):
        raise InvalidArgument(f"cannot restore {os.fspath(file)!r}: it is not a regular file; copy the snapshot to one")
    if goal.exists() and {path.name for path in goal.iterdir()} - {LOST_AND_FOUND}:
        raise InvalidArgument(f"cannot restore into {goal}: the directory is not empty; choose a new one")
    with open_reader(os.path.abspath(file)) as reader:
        reader.prove()
        meta: SnapshotMeta = reader.meta
        identity = Identity.new(cluster=cluster or secrets.token_bytes(16), node=node, name=name)
        term, index = meta.term + 1, max(base, meta.index + 1)
        try:
            _begin(
                goal,
                identity,
                term=term,
                index=index,
                configuration=configuration,
                content=fold(reader.chunks(), [], index),
                content_format=meta.content_format,
                segment_bytes=segment_bytes,
            )
        except ConfigError:  # another process has begun to use the directory
            raise
        except BaseException:
            # Delete what this call has created, so that it can be repeated.
            for created in list(goal.iterdir()) if goal.is_dir() else []:
                if created.name != LOST_AND_FOUND:
                    shutil.rmtree(created) if created.is_dir() else created.unlink()
            raise
    return NewCluster(identity, term, index, meta.index, meta.index)


def _kept(old: Path, identity: Identity) -> Path:
    """Return the new path of the old directory, when one with this identity replaces it."""
    return old.with_name(f"{old.name}.before-{identity.incarnation:016x}")


def _put_aside(old: Path, fresh: Path) -> None:
    """Remove the remains of an earlier recovery. A complete directory is kept: it may be the old one."""
    if not fresh.exists():
        return
    identity = fresh / layout.IDENTITY
    if identity.exists():
        os.rename(fresh, _kept(old, Identity.decode(identity.read_bytes(), file=str(identity))))
    else:
        shutil.rmtree(fresh)


def _exchange_content(volume: Path, fresh: Path, kept: Path) -> None:
    """Move the content of ``fresh`` into ``volume``, and the old content into ``kept``. Both are folders of the volume.

    A mount point cannot be renamed. IDENTITY is moved first: until the end a node refuses to start, because the log
    belongs to another cluster. The call can be repeated after a crash.
    """
    kept.mkdir(exist_ok=True)
    if (fresh / layout.IDENTITY).exists():
        shutil.copy2(volume / layout.IDENTITY, kept / layout.IDENTITY)
        sync_directory(str(kept))
        os.rename(fresh / layout.IDENTITY, volume / layout.IDENTITY)
    for name in (layout.LOG, layout.SNAPSHOTS):
        if (fresh / name).exists():
            if (volume / name).exists():
                os.rename(volume / name, kept / name)
            os.rename(fresh / name, volume / name)
    for folder in (kept, volume):
        sync_directory(str(folder))
    shutil.rmtree(fresh)
    (kept / layout.LOCK).touch()


def _finish_recovery(old: Path, fresh: Path) -> NewCluster:
    """Continue after a crash between the two renames: only the old directory has its new name."""
    with Storage(fresh, create=False) as storage:
        kept = _kept(old, storage.identity)
    if not kept.exists():
        raise ConfigError(
            f"cannot recover {old}: neither it nor {kept} exists; pass the path of the directory that is left"
        )
    os.rename(fresh, old)
    sync_directory(str(old.parent))
    return _recovered(old, kept)


def _finish_in_volume(volume: Path, fresh: Path) -> NewCluster | None:
    """Finish an interrupted recovery of a mount point if its content was being moved; otherwise remove its remains."""
    if unmoved := Identity.of(fresh):
        shutil.rmtree(_kept_in_volume(volume, unmoved), ignore_errors=True)  # at most a copy of IDENTITY
    identity = Identity.of(volume)
    kept = _kept_in_volume(volume, identity) if identity is not None else None
    if unmoved or kept is None or not kept.exists():
        shutil.rmtree(fresh)
        return None
    with DataDirectory(volume, create=False):
        _exchange_content(volume, fresh, kept)
    return _recovered(volume, kept)


def is_recovering(path: Path) -> bool:
    """Return whether a recovery in place was interrupted."""
    return (path / _RECOVERING).exists()


def abandon_recovery(path: Path) -> None:
    """Free the space of a recovery in place that failed before it had replaced IDENTITY."""
    shutil.rmtree(path / _RECOVERING, ignore_errors=True)


def _copy_owner_and_mode(old: Path, fresh: Path) -> None:
    """Let the node's user own the directory that replaces its own, also if root recovers it."""
    status = old.stat()
    with contextlib.suppress(PermissionError):  # only root may give a directory away
        os.chown(fresh, status.st_uid, status.st_gid)
        fresh.chmod(status.st_mode & 0o7777)


def _kept_in_volume(volume: Path, identity: Identity) -> Path:
    return volume / f"{layout.BEFORE_PREFIX}{identity.incarnation:016x}"


def _recovered(path: Path, kept: Path) -> NewCluster:
    """Return the result of an earlier call, from the new directory and the old one."""
    with Storage(path, create=False) as storage:
        identity, restart = storage.identity, storage.restart
    with DataDirectory(kept, create=False) as directory:
        log = replay(directory.log_path)
    return NewCluster(identity, restart.hard_state[0], restart.last[1], log.last[1], log.hard_state[2], str(kept))


def recover(
    path: str | os.PathLike[str],
    *,
    configuration: Callable[[Identity], bytes],
    fold: Fold,
    base: int = 0,
    in_place: bool = False,
) -> NewCluster:
    """Create a new cluster with one member from the data directory of an old one, whose majority is lost.

    All entries of the log count as committed. Entries that only other members have are lost. The old directory is kept
    under another name; that of a mount point inside of it. Raises ConfigError if a process has the directory open,
    StorageError if it is damaged. ``base`` is that of :func:`restore_snapshot`. ``in_place`` treats the
    directory like a mount point, so that its parent need not be writable, and its other files stay.

    If the system can exchange two names in one step, ``path`` is a complete directory at every moment. Otherwise a
    crash may come between two renames. Then call this function again.
    """
    old = Path(os.path.realpath(path))  # keep a symbolic link to the directory
    is_volume = in_place or os.path.ismount(old) or is_recovering(old)
    fresh = old / _RECOVERING if is_volume else old.with_name(f"{old.name}.recovering")
    if is_volume and fresh.exists() and (finished := _finish_in_volume(old, fresh)):
        return finished
    if not old.exists() and (fresh / layout.IDENTITY).exists():
        return _finish_recovery(old, fresh)
    with Storage(old, create=False) as storage:
        old_identity = storage.identity
        restart = storage.restart
        from_index = restart.snapshot.index if restart.snapshot else 0
        last_index = max(restart.last[1], from_index)
        term = max(restart.hard_state[0], restart.last[0]) + 1
        index = max(base, last_index + 1)
        identity = Identity.new(node=old_identity.node, name=old_identity.name)
        _put_aside(old, fresh)
        _begin(
            fresh,
            identity,
            term=term,
            index=index,
            configuration=configuration(identity),
            content=fold(storage.content(), storage.entries_after(from_index), index),
            content_format=restart.snapshot.content_format if restart.snapshot else 0,
            segment_bytes=storage.log.recovered.segment_bytes if storage.log.recovered else None,
        )
        if not is_volume:
            _copy_owner_and_mode(old, fresh)
        kept = _kept_in_volume(old, identity) if is_volume else _kept(old, identity)
        if kept.exists():
            raise ConfigError(f"cannot rename {old} to {kept}: that path exists; move it away")
        storage.log.close()  # its preallocator uses paths that will belong to another directory
        if is_volume:
            _exchange_content(old, fresh, kept)
        elif exchange_names(old, fresh):
            sync_directory(str(old.parent))
            os.rename(fresh, kept)
        else:
            os.rename(old, kept)
            os.rename(fresh, old)
        sync_directory(str(old.parent))
    return NewCluster(identity, term, index, last_index, restart.hard_state[2], str(kept))
