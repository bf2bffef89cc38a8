"""Store and Raft helpers for the offline commands: ``snapshot save``, ``snapshot restore`` and ``recover``.

This module is imported only when such a command runs.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

import click

from quorate.raft import COMMAND
from quorate.raft.types import Configuration
from quorate.storage.offline import NewCluster
from quorate.store import Store

__all__ = ["first_configuration", "fold", "warn_of_fixed_gap"]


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
    snapshot = store.snapshot()
    while chunk := snapshot.read():
        yield chunk


def first_configuration(
    members: Iterable[int], *, index: int = 0, incarnations: Iterable[tuple[int, int]] = ()
) -> bytes:
    """Return the encoded configuration with these voters."""
    from quorate.raft._raft import encode_configuration

    return encode_configuration(
        Configuration(index=index, incoming=tuple(sorted(members)), incarnations=tuple(sorted(incarnations)))
    )


def warn_of_fixed_gap(cluster: NewCluster, base: int) -> None:
    """Warn if a new cluster does not continue at ``base``, the index derived from the clock (0 if there is none)."""
    if cluster.index == base:
        return
    if base:
        cause = "the revisions of this data are ahead of the clock, so the new ones"
        advice = "Check the clock of this machine"
    else:
        cause = "without --time, revisions"
        advice = "Run `date +%s` once, and restore each member with that number as --time"
    click.echo(
        f"Warning: {cause} continue a fixed distance above the old ones. If this cluster was restored before, lock "
        f"tokens may go back. {advice}.",
        err=True,
    )
