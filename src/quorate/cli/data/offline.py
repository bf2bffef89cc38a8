"""The warning that ``snapshot restore`` and ``recover`` share."""

from __future__ import annotations

import click

from quorate.storage.offline import NewCluster

__all__ = ["warn_of_fixed_gap"]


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
