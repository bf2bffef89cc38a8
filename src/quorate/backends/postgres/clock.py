"""The pieces of SQL that keep revisions from going back. `schema.py` puts them into its routines.

A restored snapshot of the disk looks like a restart, and new tables do not know the ones that they replace. So wherever
history may have been lost, the revision first moves up to the clock; see `store/revisions.py`.

That leaves gaps, in which the lost revisions are. Each revision that was kept has a row in the history, until the
history is cut. So a client that knows a revision without a row has seen commits that were lost.
"""

from __future__ import annotations

from typing import Final

from quorate.store.revisions import CLOCK_MAX, TICKS_PER_SECOND

__all__ = ["NEXT_ERA", "NEXT_REVISION", "is_lost"]

BLIND_STEP: Final = 10_000_000
"""How many lost revisions an era skips if the server's clock is behind the known revisions, and so proves nothing."""


def _clock_at(time: str) -> str:
    """Return the revision that corresponds to a time.

    An era may have begun ahead of the clock. Until the clock has caught up, the revision for a time counts on from that
    era at a sixteenth of the clock's speed, which is still faster than commits.
    """
    return f"""least(greatest(
        date_part('epoch', {time}) * {TICKS_PER_SECOND},
        _head.era + date_part('epoch', {time} - _head.era_began) * {TICKS_PER_SECOND} / 16
    ), {CLOCK_MAX})::bigint"""


_NOW: Final = _clock_at("clock_timestamp()")
_STARTED: Final = _clock_at("pg_postmaster_start_time()")

NEXT_REVISION: Final = f"""CASE WHEN _revision < {_STARTED}
        THEN {_clock_at("greatest(clock_timestamp(), pg_postmaster_start_time())")} ELSE _revision + 1 END"""
"""The revision after ``_revision``. It jumps at the first write to new tables, and at the first one after a restart."""

NEXT_ERA: Final = f"CASE WHEN _known < {_NOW} THEN {_NOW} ELSE _known + {BLIND_STEP} END"
"""The first revision of an era that follows the revision ``_known``."""


def is_lost(revision: str) -> str:
    """Return the condition that the history should have a revision, and lacks it."""
    return f"""({revision} > (SELECT h.oldest FROM {{schema}}.quorate_kv_head h WHERE h.version = 1)
        AND NOT EXISTS (SELECT FROM {{schema}}.quorate_kv_history l WHERE l.revision = {revision}))"""
