"""The store and the configuration with which a restored or recovered cluster begins."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterable, Iterator

from quorate.raft import COMMAND, Entry
from quorate.raft._raft import encode_configuration
from quorate.raft.types import Configuration
from quorate.storage import Storage
from quorate.storage.directory import Identity
from quorate.store import Store
from quorate.store.revisions import TICKS_PER_SECOND, revision_clock

__all__ = ["first_configuration", "fold", "recover_in_memory", "sole_voter"]

_log = logging.getLogger("quorate.node")


def fold(content: Iterator[bytes], entries: Iterable[tuple[int, int, int, bytes]], index: int) -> Iterator[bytes]:
    """Apply the entries to a snapshot's content, and yield the resulting content at the new index."""
    first = next(content, None)
    store = Store() if first is None else Store.restore(itertools.chain([first], content))
    for entry_index, term, kind, data in entries:
        if kind == COMMAND:
            store.apply(entry_index, term, data)
        else:  # the new cluster does not use the configurations of the old one
            store.skip(entry_index, term)
    if index > store.applied_index:
        store.rebase(index)
        if (behind := store.revision - revision_clock()) > 0:
            _log.warning(
                "the clock is %.0f s behind the revisions of this data, so the new cluster can only guess how many "
                "tokens the old one has issued since; check the clock of this machine",
                behind / TICKS_PER_SECOND,
            )
    snapshot = store.snapshot()
    while chunk := snapshot.read():
        yield chunk


def first_configuration(
    members: Iterable[int], *, index: int = 0, incarnations: Iterable[tuple[int, int]] = ()
) -> bytes:
    """Return the encoded configuration with these voters."""
    return encode_configuration(
        Configuration(index=index, incoming=tuple(sorted(members)), incarnations=tuple(sorted(incarnations)))
    )


def sole_voter(identity: Identity) -> bytes:
    """Return the encoded configuration of a recovered cluster."""
    return first_configuration([identity.node], incarnations=[(identity.node, identity.incarnation)])


def recover_in_memory(storage: Storage, term: int, last_index: int, content: list[bytes], entries: list[Entry]) -> None:
    """Let a new storage without files continue what `NodeRun.remains` has returned. All entries count as committed."""
    index = max(revision_clock(), last_index + 1)
    folded = fold(iter(content), entries, index)
    storage.begin_in_memory(term=term + 1, index=index, configuration=sole_voter(storage.identity), content=folded)
