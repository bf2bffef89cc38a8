"""The header in which an outbox's relay tells a new run when the run's outbox row was written.

The time is in a header because middleware and operators must see the method and its arguments as they were sent. The
run's owner removes the header. A stored message or run may have inherited it from another run, so the header also
identifies the run for which it is meant.
"""

from __future__ import annotations

import contextlib
from typing import Final

import xxhash

__all__ = ["pop_send_time", "with_send_time"]

HEADER: Final = "quorate-enqueued"


def with_send_time(headers: dict[str, str] | None, workflow: str, id: bytes, sent_at: float) -> dict[str, str]:
    """Return a copy of a start's headers that also says when its outbox row was written."""
    return {**(headers or {}), HEADER: f"{_run_digest(workflow, id)} {sent_at!r}"}


def pop_send_time(headers: dict[str, str], workflow: str, id: bytes) -> float | None:
    """Remove the header, and return its time if it is meant for this run."""
    run, _, sent_at = headers.pop(HEADER, "").partition(" ")
    if run and run == _run_digest(workflow, id):
        with contextlib.suppress(ValueError):  # another program may have written the row
            return float(sent_at) if float(sent_at) > 0 else None
    return None


def _run_digest(workflow: str, id: bytes) -> str:
    return xxhash.xxh3_64_hexdigest(b"%b/%b" % (workflow.encode(), id))
