"""Store and Raft functions of the offline commands: ``snapshot save``, ``snapshot restore`` and ``recover``.

They are imported only when such a command runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import click

from quorate.raft import COMMAND
from quorate.raft.types import Configuration
from quorate.storage.offline import NewCluster
from quorate.store import Store

__all__ = ["first_configuration", "fold", "warn_of_fixed_gap"]


def fold(content: Iterator[bytes], entries: Iterable[tuple[int, int, int, bytes]], index: int) -> Iterator[bytes]:
    """Return the content of the store after applying the entries, at the new index."""
    first = next(content, None)
    if first is None:
        store = Store()
    else:

        def all_of_it() -> Iterator[bytes]:
            yield first
            yield from content

        store = Store.restore(all_of_it())
    for at, term, kind, data in entries:
        # The new cluster does not use configurations of the old one.
        if kind == COMMAND:
            store.apply(at, term, data)
        else:
            store.skip(at, term)
    if index > store.applied_index:
        store.rebase(index)
    snapshot = store.snapshot()
    while part := snapshot.read():
        yield part


def first_configuration(
    members: Iterable[int], *, index: int = 0, incarnations: Iterable[tuple[int, int]] = ()
) -> bytes:
    """Return the encoded configuration with these voters."""
    from quorate.raft._raft import encode_configuration

    return encode_configuration(
        Configuration(index=index, incoming=tuple(sorted(members)), incarnations=tuple(sorted(incarnations)))
    )


def warn_of_fixed_gap(cluster: NewCluster, base: int) -> None:
    """Warn if a new cluster does not continue at ``base``, the index of the clock (0: none was given)."""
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
