"""Slots and their claims, and what workers tell each other about a component."""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

import msgspec

__all__ = [
    "BEHIND_SECONDS", "CLAIMS", "Claim", "Declaration", "Offer", "Retentions", "Slot", "SlotId", "TaskOffer", "Timing",
    "claim_key", "place_of",
]  # fmt: skip

Slot: TypeAlias = int | str
"""A number for a sharded component, 0 for a singleton, and the name of the node or worker for a daemon."""
SlotId: TypeAlias = tuple[str, Slot]
"""A component and one of its slots."""

CLAIMS: Final = "live/claims/"
BEHIND_SECONDS: Final = 300.0
"""The default of a queue's ``behind=``."""


class Timing(msgspec.Struct, frozen=True, omit_defaults=True):
    """The schedule of a job: an interval, or a cron expression in a time zone."""

    seconds: float = 0.0
    cron: str = ""
    tz: str = "UTC"


class Retentions(NamedTuple):
    """The options ``retention``, ``failed_retention`` and ``min_retention``, in seconds."""

    retention: float
    failed_retention: float
    min_retention: float | None


class TaskOffer(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a worker announces about a task: its queue, the name of its limit, and the signature of its ``start``."""

    queue: str
    limit: str = ""
    behind: float = BEHIND_SECONDS
    """The option of its queue, which only the health status uses."""
    signature: bytes = b""
    retentions: Retentions | None = None


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a worker announces about one component."""

    methods: tuple[str, ...] = ()
    where: tuple[str, ...] = ()
    """Labels that a worker needs to own a slot of the component."""
    jobs: dict[str, Timing] = {}
    """For the component ``jobs``: the jobs that the worker knows."""
    indexes: dict[str, int] = {}
    """The version of each index that the worker declares."""
    index_codes: dict[str, str] = {}
    """The hash of the function of each index that the program has declared; see ``model/fingerprints.py``."""
    signals: tuple[str, ...] = ()
    """For a workflow: the signals that the worker declares."""
    is_standby: bool = False
    """Whether the worker takes slots as a last resort, when no worker has the labels in ``where``."""
    task: TaskOffer | None = None
    """Set for a task."""
    erases_early_for: str | None = None
    """The name of the client whose storage quota this worker watches in order to erase ended runs early.

    Empty if the worker's writes count toward no client's quota. None if the component has no ``min_retention``.
    """


class Declaration(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of the declaration of a component on which all workers have to agree."""

    kind: str
    """sharded, singleton, "daemon per node" or "daemon per worker"."""
    slots: int = 1


class Claim(msgspec.Struct, frozen=True, gc=False):
    """The owner of a slot. ``epoch`` is the revision that created the claim."""

    worker: str
    session: int
    epoch: int


def claim_key(component: str, slot: Slot) -> str:
    """Return the key of a claim.

    >>> claim_key("Cart", 17), claim_key("Metrics", "host-1")
    ('live/claims/Cart/17', 'live/claims/Metrics/@host-1')
    """
    return f"{CLAIMS}{component}/{slot if isinstance(slot, int) else '@' + slot}"


def place_of(slot: Slot) -> str:
    """Return the node or worker of a daemon. Numbered slots have none: their number changes in a migration."""
    return slot if isinstance(slot, str) else ""
