"""Backs up a running cluster: chooses a member, reads its snapshot in chunks, and writes a snapshot file.

The file has the format of an offline backup. `node/native/clients/backups.pxi` is the server side.
"""

from __future__ import annotations

import os
import struct
import tempfile
import warnings
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from quorate.cli.data.pace import Pace
from quorate.client._client import NativeClient
from quorate.client.outcomes import member_error
from quorate.client.urls import Target
from quorate.engine._engine import Secret
from quorate.engine.messages import Kind, backup_query, decode_status
from quorate.engine.secret import secret_of
from quorate.errors import (
    AccessDenied,
    ConnectionLost,
    Indeterminate,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    Rejected,
    Unsupported,
)
from quorate.node.cluster.membership import OWN_VIEW, Membership
from quorate.storage.directory import DataDirectory
from quorate.storage.meta import SnapshotMeta
from quorate.storage.snapshots import Snapshots
from quorate.storage.whole_file import whole_file

__all__ = ["save_running"]

type Progress = Callable[[int, int], object]
"""Called with the bytes received and the estimated total."""

LABEL: Final = "quorate snapshot save"
HEADER: Final = struct.Struct("<13xQQ")
"""Index and term at the start of the content (store/snapshot.pxi)."""
KEY_OVERHEAD_BYTES: Final = 15
"""The store counts this many more bytes for each key than a snapshot needs."""


def save_running(
    target: Target, file: Path, *, timeout: float, progress: Progress, warn: Callable[[str], object] = warnings.warn
) -> SnapshotMeta:
    """Write one revision of the store to a new file. It has every write that was acknowledged before this call.

    ``timeout`` applies to each request. If a member fails, the backup starts over on the next one. A member
    with a memory limit ends a backup during which too many keys change, so it gets a second attempt without pauses.

    Without a quorum there is a backup only if a member has lost its files. It may lack writes, so ``warn`` is called.
    """
    secret = secret_of(target.secret)
    with whole_file(file) as temporary:
        try:
            cluster, revision, addresses = _sources(target, secret, timeout)
        except NoQuorum, NotLeader, Indeterminate:
            cluster, revision, addresses = _last_copies(target, secret, timeout)
            if not addresses:
                raise
            warn(
                f"there is no quorum, and a member has lost its files, so this saves the memory of {addresses[0]}. "
                "It may lack the latest writes; keep the directories of the other members too"
            )
        failures: dict[str, str] = {}
        attempts = [(address, True) for address in addresses]
        while attempts:
            address, is_paced = attempts.pop(0)
            with (
                NativeClient([address], cluster=cluster, follow=False, label=LABEL, secret=secret) as node,
                tempfile.TemporaryDirectory(dir=temporary.parent) as folder,
            ):
                try:
                    meta, written = _write(_chunks(node, revision, timeout, progress, is_paced), folder, cluster)
                except AccessDenied:
                    raise
                except (NotHappened, Indeterminate, Unsupported) as error:
                    failures[address] = f"{address}: {member_error(str(error))}"
                    if is_paced and isinstance(error, Overloaded):
                        attempts.insert(0, (address, False))
                    continue
                os.rename(written, temporary)
                return meta
        raise NotHappened(
            f"no member could send a backup, and {file} was not written:\n" + "\n".join(failures.values())
        )


def _sources(target: Target, secret: Secret | None, timeout: float) -> tuple[bytes | None, int, list[str]]:
    """Return the cluster's id, its current revision, and the addresses to try: followers first, to spare the leader."""
    with NativeClient(
        target.addresses, cluster=target.cluster, follow=target.follow, label=LABEL, secret=secret
    ) as client:
        revision, _ = client.barrier(timeout).wait()
        _, answer = client.ask(Kind.MEMBERS, b"", timeout).wait()
        members = [member for member in Membership.decode(answer or b"").members if member.connected or member.leader]
        members.sort(key=lambda member: (member.leader, member.lag or 0))
        known = [member.address for member in members if member.address and target.follow]
        # Behind mapped ports, only the addresses of the URL can be reached.
        return client.cluster, revision, list(dict.fromkeys([*known, *client.addresses]))


def _last_copies(target: Target, secret: Secret | None, timeout: float) -> tuple[bytes | None, int, list[str]]:
    """Do the same without a quorum, for the members that have applied most, if any member has lost its files."""
    cluster, has_loss = target.cluster, False
    applied: dict[str, int] = {}
    addresses = list(target.addresses)
    for address in addresses:  # grows while it is read
        with (
            suppress(NotHappened, Indeterminate),
            NativeClient([address], cluster=cluster, follow=False, label=LABEL, secret=secret) as node,
        ):
            status = decode_status(node.ask(Kind.STATUS, b"", timeout).wait()[1] or b"")
            cluster, applied[address] = node.cluster, status["revision"]
            has_loss = has_loss or bool(status["disk"].get("lost"))
            members = Membership.decode(node.ask(Kind.MEMBERS, OWN_VIEW, timeout).wait()[1] or b"").members
            others = [member.address for member in members if member.id != status["id"] and target.follow]
            addresses += [other for other in others if other and other not in addresses]
    revision = max(applied.values(), default=0)
    return cluster, revision, [address for address in applied if has_loss and applied[address] == revision]


def _chunks(node: NativeClient, revision: int, timeout: float, progress: Progress, is_paced: bool) -> Iterator[bytes]:
    """Yield the content of one node's snapshot."""
    store = decode_status(node.ask(Kind.STATUS, b"", timeout).wait()[1] or b"")["store"]
    estimate = store["bytes"] - KEY_OVERHEAD_BYTES * store["keys"]
    offset = 0
    pace = Pace()
    while True:
        applied, chunk = _chunk(node, offset, revision, timeout)
        if not chunk:
            return
        yield chunk
        offset += len(chunk)
        progress(offset, max(offset, estimate))
        if is_paced:
            pace.wait(len(chunk), applied)


def _chunk(node: NativeClient, offset: int, revision: int, timeout: float) -> tuple[int, bytes]:
    """Return the index that the node has applied by now, and the piece at an offset."""
    try:
        applied, piece = node.ask(Kind.QUERY, backup_query(offset, min_revision=revision), timeout).wait()
        return applied, piece or b""
    except Overloaded:
        if offset:
            raise Overloaded(
                "it is overloaded, or too many keys have changed during the backup for its memory limit; try again "
                "when there are fewer writes, or give it more memory"
            ) from None
        raise Overloaded("it is busy with other backups or requests; try again later") from None
    except AccessDenied:
        raise
    except Rejected:
        raise ConnectionLost("the connection was interrupted during the backup; try again") from None


def _write(chunks: Iterator[bytes], folder: str, cluster: bytes | None) -> tuple[SnapshotMeta, str]:
    """Write a snapshot file into an empty folder, make it durable and read it back. Return its metadata and path."""
    first = next(chunks, b"")
    if len(first) < HEADER.size:
        raise ConnectionLost("invalid answer from the node: the snapshot has no head")
    index, term = HEADER.unpack_from(first)
    with DataDirectory(folder, cluster=cluster, node=1) as directory:
        # A restore sets the members, so the file needs no configuration.
        writer = Snapshots(directory).create(term=term, index=index, configuration=b"", configuration_index=0)
        with closing(writer):
            writer.write(first)
            for chunk in chunks:
                writer.write(chunk)
            return writer.meta, str(writer.finish())
