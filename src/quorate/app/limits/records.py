"""What a limit stores, and what its server and the workers send each other. This module does no I/O.

Times are in seconds since 1970, by the app's clock.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final, TypeAlias

import msgspec

from quorate.app.common.names import is_printable
from quorate.errors import InvalidArgument

__all__ = [
    "GRANTED",
    "PREFIX",
    "RELEASED",
    "STARTED",
    "VERSION",
    "WAITING",
    "Bounds",
    "DirectAsk",
    "Lane",
    "LimitHolder",
    "LimitRecord",
    "LimitStatus",
    "Turns",
    "Waiter",
    "check_group",
    "check_priority",
    "join_run_name",
    "limit_of_message",
    "split_run_name",
]  # fmt: skip

VERSION: Final = 1
PREFIX: Final = "limit:"
"""The prefix of the name of a limit's component. No other component's name can begin with it."""
GROUP_BYTES_MAX: Final = 200
PRIORITY_MAX: Final = 1_000_000_000

WAITING: Final = 0
GRANTED: Final = 1
STARTED: Final = 2
RELEASED: Final = 3
"""The states of a waiter, in order. ``GRANTED`` means that it has its permit, and ``STARTED`` that its work has begun.
"""

DirectAsk: TypeAlias = tuple[str, str, int]
"""The name, the group and the priority of a new run that asks for a free permit; see ``direct.py``."""


def check_group(group: str | None) -> str:
    """Validate a group, and return its stored form, which is "" for None. Raises InvalidArgument."""
    if group is None:
        return ""
    if not (isinstance(group, str) and is_printable(group) and 0 < len(group.encode()) <= GROUP_BYTES_MAX):
        shown = f"{group[:40]!r}…" if isinstance(group, str) and len(group) > 40 else repr(group)
        raise InvalidArgument(f"invalid group={shown}: expected printable text of 1 to {GROUP_BYTES_MAX} bytes")
    return group


def check_priority(priority: int) -> int:
    """Validate a priority, and return it. Raises InvalidArgument."""
    if isinstance(priority, bool) or not isinstance(priority, int) or abs(priority) > PRIORITY_MAX:
        raise InvalidArgument(
            f"invalid priority={priority!r}: expected a whole number from {-PRIORITY_MAX:,} to {PRIORITY_MAX:,}"
        )
    return int(priority)


def limit_of_message(sender: str, receiver: str, components: Container[str]) -> str:
    """Return the name of the limit that sends or receives a message, or "" if there is none.

    Also return "" if the receiver is not in ``components``, the names of the app's components.
    """
    names = [name for name in (sender, receiver) if name.startswith(PREFIX) and receiver in components]
    return names[0].removeprefix(PREFIX) if names else ""


def join_run_name(workflow: str, token: str, id: str) -> str:
    """Return the name of a run in a limit's queue. ``token`` tells apart the times that the same run has queued."""
    return f"{workflow}/{token}/{id}"


def split_run_name(name: str) -> list[str]:
    """Split the result of :func:`join_run_name` into the workflow, the token and the run's id."""
    return name.split("/", 2)


class Bounds(msgspec.Struct, frozen=True, omit_defaults=True):
    """The concurrency and rates that a limit allows. All are unset if the code no longer declares the limit."""

    concurrency: int | None = None
    per_group: int | None = None
    rates: tuple[tuple[int, float], ...] = ()
    """Each rate is the maximum number of starts, and the length of the window in seconds."""

    @classmethod
    def strictest(cls, versions: Iterable[Bounds]) -> Bounds:
        """Combine the bounds that several versions of a program declare for one limit, so that none is exceeded.

        >>> Bounds.strictest([Bounds(5, None, ((9, 1.0),)), Bounds(3, 2), Bounds()])
        Bounds(concurrency=3, per_group=2, rates=((9, 1.0),))
        """
        distinct_bounds = set(versions)
        return cls(
            min(filter(None, (bounds.concurrency for bounds in distinct_bounds)), default=None),
            min(filter(None, (bounds.per_group for bounds in distinct_bounds)), default=None),
            tuple(sorted({rate for bounds in distinct_bounds for rate in bounds.rates})),
        )

    def __str__(self) -> str:
        parts = [f"{self.concurrency:,} at once"] if self.concurrency else []
        parts += [f"{self.per_group:,} per group"] if self.per_group else []
        parts += [f"{count:,} in {seconds:g} s" for count, seconds in self.rates]
        return ", ".join(parts) or "no longer declared"


class Waiter(msgspec.Struct, array_like=True, gc=False, eq=False):
    """A request for a permit. The same object represents the holder once the permit is granted.

    A worker's request for a step or an ``acquire()`` block is called a *ticket*, and lives only in memory. The request
    of a whole workflow run is stored in this form, under its ``name``.
    """

    name: str
    """For a ticket, the description that operators see. For a run, see :func:`join_run_name`."""
    group: str
    priority: int
    since: float
    """When the wait began. Within a group and a priority, the oldest waiter goes first."""
    number: int
    """For a ticket, its number within its worker. For a run, its order among the runs with the same ``since``."""
    state: int = WAITING
    session: int = 0
    """For a ticket, the session of its worker. For a run, 0."""


class Turns(msgspec.Struct, array_like=True):
    """A message from a limit's server to a worker: which of the worker's requests for permits are granted."""

    granted: list[int] = []
    """The numbers of the tickets that are granted now."""
    soon: list[int] = []
    """The numbers of the tickets that will probably be granted soon, so the worker can preload their steps' runs."""
    has_rate: bool = False
    """Whether the limit has a rate, so that the worker must report each start at once."""
    grants_directly: bool = False
    """Whether new runs may ask for free permits; see ``direct.py``."""


class LimitRecord(msgspec.Struct, omit_defaults=True):
    """The stored state of a limit, apart from its queued and admitted runs."""

    version: int
    paused_until: float = 0.0
    starts: list[tuple[float, int]] = []
    """For a rate: the recent starts, as pairs of a time and a count."""
    unstarted: int = 0
    """For a rate: how many tickets had a permit, but had not reported their start, when this record was written."""


class LimitHolder(msgspec.Struct, frozen=True):
    """A holder of a permit: a step, an ``acquire()`` block or a run. ``worker`` is empty for a run."""

    name: str
    group: str
    priority: int
    worker: str


class Lane(msgspec.Struct, frozen=True):
    """The waiters of one group at one priority, and the seconds for which the oldest has waited."""

    group: str
    priority: int
    waiting: int
    oldest_seconds: float


class LimitStatus(msgspec.Struct, frozen=True):
    """The state of a limit. ``acquire()`` blocks count as steps.

    ``holders`` lists at most 100 holders. ``lanes`` counts the waiters of each group at each priority. It has at most
    100 entries: the highest priority comes first, and within a priority the group with the most waiters.
    """

    name: str
    bounds: Bounds
    running_steps: int
    waiting_steps: int
    admitted_runs: int
    queued_runs: int
    oldest_seconds: float
    starts_per_second: float
    """The average over the last ten seconds."""
    paused_seconds: float
    """How much longer the limit is paused."""
    missing_workers: tuple[str, ...] = ()
    """The workers that have not yet reported which permits they hold. After the limit has moved to another worker, it
    grants nothing until all have reported. Until then, ``bounds`` lacks what these workers declare. Later, this names
    the new workers for whose reports the limit keeps bounds that no other worker declares any more."""
    holders: tuple[LimitHolder, ...] = ()
    lanes: tuple[Lane, ...] = ()
