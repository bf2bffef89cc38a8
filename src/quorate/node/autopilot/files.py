"""The file PEERS in a data directory, and what has to happen to the other files before a node opens them.

A node first stores what it is about to do, and then restarts. So the next start finishes what a crash has interrupted.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from random import Random
from typing import Final

from quorate.errors import StorageError
from quorate.node.autopilot.documents import FORMAT, Origin, Record, from_json, to_json
from quorate.node.autopilot.pilot import new_record
from quorate.node.cluster.restore import fold, sole_voter
from quorate.storage import layout
from quorate.storage._storage import checksum, replay, sync_directory, write_file
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.offline import abandon_recovery, is_recovering, recover
from quorate.store.revisions import revision_clock

__all__ = [
    "finish_recovery",
    "inode_of",
    "is_copied",
    "kept_folders",
    "load_record",
    "note_recovery",
    "prepare",
    "recovered",
    "recovered_while_stopped",
    "save_record",
]

PREDECESSORS_MAX: Final = 64


def save_record(directory: Path, record: Record) -> None:
    """Replace the record durably: one line of JSON, and one with its checksum."""
    line = json.dumps(to_json(record)).encode()
    write_file(str(directory / layout.PEERS), b"%s\ncrc32c %08x\n" % (line, checksum(line)))


def load_record(directory: Path) -> Record | None:
    """Return the record of a directory, or None if it has none. Raises StorageError if the file cannot be used."""
    file = directory / layout.PEERS
    try:
        line, _, last_line = file.read_bytes().partition(b"\n")
    except FileNotFoundError, NotADirectoryError:
        return None
    if last_line != b"crc32c %08x\n" % checksum(line):
        advice = (
            "The file is damaged or was edited. Delete it: the node then forgets only whether it is barred from its "
            "cluster, from which clusters that one was recovered, and any unfinished attempt to form a cluster"
        )
        raise StorageError("the checksum is wrong", file=str(file), advice=advice)
    fields = json.loads(line)
    if fields["format"] > FORMAT:
        reason = f"cannot read format {fields['format']}: this version of Quorate reads up to {FORMAT}"
        raise StorageError(reason, file=str(file), advice="Start the newer version")
    return from_json(Record, fields)


def finish_recovery(directory: Path) -> str:
    """Make the files those of a new cluster if the record says so. Return why that was given up, or nothing."""
    record = load_record(directory)
    if record is None or not record.recovers or not _cluster_of(directory):
        return ""
    failure = ""
    if _cluster_of(directory) == record.cluster or is_recovering(directory):
        try:
            recover(directory, configuration=sole_voter, fold=fold, base=revision_clock(), in_place=True)
        except (OSError, StorageError) as error:
            if _cluster_of(directory) != record.cluster:
                raise  # the files are half exchanged, so there is no way back
            abandon_recovery(directory)
            failure = f"the node keeps its old data, because it could not write the new: {error}"
    if not failure:
        record = recovered(record, _cluster_of(directory))
    save_record(directory, record._replace(recovers=False))
    return failure


def recovered(record: Record, cluster: str) -> Record:
    """Return the record of a survivor that has begun this new cluster."""
    predecessors = (*record.predecessors, record.cluster)[-PREDECESSORS_MAX:]
    return Record(record.id, record.name, cluster=cluster, predecessors=predecessors, has_log=True)


def recovered_while_stopped(record: Record, cluster: str, last_entry: tuple[int, int]) -> Record:
    """Like `recovered`, for a node that has yet to check that its old cluster is gone, and whose log ended there."""
    # With claims, the directory was recovered before. That cluster has not begun, so the one to replace is the same.
    claims, origin = record.claims or record.yielded, record.origin
    if not claims:
        claims, origin = recovered(record, cluster).predecessors, Origin(record.cluster, record.id, last_entry)
    return Record(record.id, record.name, cluster=cluster, claims=claims, origin=origin, has_log=True)


def note_recovery(directory: Path, kept: Path, *, is_copy: bool) -> None:
    """Give a directory that a person has recovered the record that follows its old one. ``kept`` has the old log."""
    identity = Identity.of(directory)
    old = load_record(kept) or load_record(directory)  # the record of a mount point has stayed in place
    if identity is None or old is None or not old.cluster or old.id != identity.node:
        return
    record = Record(old.id, old.name, cluster=identity.cluster.hex(), has_log=True)
    if not is_copy:
        record = recovered_while_stopped(old, record.cluster, replay(str(kept / layout.LOG)).last)
    save_record(directory, record._replace(inode=inode_of(directory)))


def inode_of(directory: Path) -> int:
    """Return a number that a rename of the directory keeps, and a copy of its files does not."""
    return (directory / layout.IDENTITY).stat().st_ino


def is_copied(directory: Path) -> bool:
    """Return whether the files were copied since the node last ran. A snapshot of a disk looks like the original."""
    record = load_record(directory)
    if record is None or not record.inode or record.cluster != _cluster_of(directory):
        return False
    return record.inode != inode_of(directory)


def prepare(directory: DataDirectory, name: str, generator: Random) -> Record:
    """Return the stored record that fits the files of a locked directory, after moving aside those that it abandons."""
    path, identity = directory.path, directory.identity if directory.committed else None
    record = stored = load_record(path)
    if identity is not None and not _fits(record, identity):  # it ran without `peers`, or was restored or recovered
        cluster = identity.cluster.hex()
        if replay(directory.log_path).last[1]:
            record = Record(identity.node, name, cluster=cluster, has_log=True)
        else:  # it has the id of a list of members, which may never have formed a cluster
            record = new_record(name, generator)._replace(abandons=cluster)
            save_record(path, record)
    # Nobody relies on an id that has promised nothing, and the directory may be a copy, as in a machine's image.
    if record is None or record == Record(record.id, record.name):
        record = new_record(name, generator)
    elif identity is None and record.has_log:  # with its old id, it could vote twice in one term
        record = new_record(name, generator)._replace(
            cluster=record.cluster, predecessors=record.predecessors, origin=record.origin, copies=record.copies
        )
    if record.abandons and identity is not None:
        _move_aside(path, identity)
    record = record._replace(name=name, abandons="")
    if record != stored:
        save_record(path, record)
    return record


def kept_folders(directory: Path) -> dict[str, int]:
    """Return the path and the size of each folder with the files of a former cluster."""
    sizes = {}
    for folder in sorted(directory.glob("*-*")):
        if folder.name.startswith((layout.LEFT_PREFIX, layout.BEFORE_PREFIX)):
            with contextlib.suppress(FileNotFoundError):  # a person is deleting it
                sizes[str(folder)] = sum(file.stat().st_size for file in folder.rglob("*"))
    return sizes


def _cluster_of(directory: Path) -> str:
    identity = Identity.of(directory)
    return "" if identity is None else identity.cluster.hex()


def _fits(record: Record | None, identity: Identity) -> bool:
    cluster = identity.cluster.hex()
    return record is not None and (
        record.abandons == cluster or (record.cluster, record.id) == (cluster, identity.node)
    )


def _move_aside(path: Path, identity: Identity) -> None:
    """Move the files of a cluster into a folder that is a data directory of its own. Only a person deletes it."""
    kept = path / f"{layout.LEFT_PREFIX}{identity.incarnation:016x}"
    kept.mkdir(exist_ok=True)
    for name in layout.CLUSTER_FILES:
        if (path / name).exists():
            os.rename(path / name, kept / name)
            sync_directory(str(kept))
            sync_directory(str(path))
