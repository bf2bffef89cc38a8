"""What a limit stores, and what its server and the workers tell each other. Pure.

Times are in seconds since 1970, by the app's clock.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

import msgspec

from quorate.errors import InvalidArgument

__all__ = [
    "GRANTED",
    "PREFIX",
    "RELEASED",
    "STARTED",
    "VERSION",
    "WAITING",
    "Bounds",
    "Lane",
    "LimitHolder",
    "LimitRecord",
    "LimitStatus",
    "Turns",
    "Waiter",
    "check_group",
    "check_priority",
    "limit_of_message",
    "name_run",
    "split_run",
]  # fmt: skip

VERSION: Final = 1
PREFIX: Final = "limit:"
"""The name of a limit's component begins with this, which no other component's name can."""
GROUP_BYTES_MAX: Final = 200
PRIORITY_MAX: Final = 1_000_000_000

WAITING: Final = 0
GRANTED: Final = 1
STARTED: Final = 2
RELEASED: Final = 3
"""The states of a waiter, in their order. A granted one has its permit, and a started one has begun its work."""


def check_group(group: str | None) -> str:
    """Return a group as it is stored: empty for none. Raises InvalidArgument."""
    if group is None:
        return ""
    if not (isinstance(group, str) and group.isprintable() and 0 < len(group.encode()) <= GROUP_BYTES_MAX):
        shown = f"{group[:40]!r}…" if isinstance(group, str) and len(group) > 40 else repr(group)
        raise InvalidArgument(f"invalid group={shown}: expected printable text of 1 to {GROUP_BYTES_MAX} bytes")
    return group


def check_priority(priority: int) -> int:
    """Return a priority. Raises InvalidArgument."""
    if isinstance(priority, bool) or not isinstance(priority, int) or abs(priority) > PRIORITY_MAX:
        raise InvalidArgument(
            f"invalid priority={priority!r}: expected a whole number from {-PRIORITY_MAX:,} to {PRIORITY_MAX:,}"
        )
    return int(priority)


def limit_of_message(sender: str, receiver: str, components: Container[str]) -> str:
    """Return the limit that needs a message to be delivered, or an empty text. ``components`` are those of the app."""
    names = [name for name in (sender, receiver) if name.startswith(PREFIX) and receiver in components]
    return names[0].removeprefix(PREFIX) if names else ""


def name_run(workflow: str, token: str, id: str) -> str:
    """Return the name under which a run waits. It has a new ``token`` whenever it queues again."""
    return f"{workflow}/{token}/{id}"


def split_run(name: str) -> list[str]:
    """Return the workflow, the token and the id of a run."""
    return name.split("/", 2)


class Bounds(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a limit allows. A limit that the code no longer declares has no bounds."""

    concurrency: int | None = None
    per_group: int | None = None
    rates: tuple[tuple[int, float], ...] = ()
    """Each is a number of starts, and the seconds of their window."""

    @classmethod
    def strictest(cls, versions: Iterable[Bounds]) -> Bounds:
        """Return the bounds that satisfy all versions of a program.

        >>> Bounds.strictest([Bounds(5, None, ((9, 1.0),)), Bounds(3, 2), Bounds()])
        Bounds(concurrency=3, per_group=2, rates=((9, 1.0),))
        """
        different = set(versions)
        return cls(
            min(filter(None, (one.concurrency for one in different)), default=None),
            min(filter(None, (one.per_group for one in different)), default=None),
            tuple(sorted({rate for one in different for rate in one.rates})),
        )

    def __str__(self) -> str:
        parts = [f"{self.concurrency:,} at once"] if self.concurrency else []
        parts += [f"{self.per_group:,} per group"] if self.per_group else []
        parts += [f"{count:,} in {seconds:g} s" for count, seconds in self.rates]
        return ", ".join(parts) or "no longer declared"


class Waiter(msgspec.Struct, array_like=True, gc=False, eq=False):
    """A request for a permit: the ticket of a worker, or a run. A run is stored in this form, under its ``name``."""

    name: str
    """What an operator sees of a ticket. For a run, see :func:`name_run`."""
    group: str
    priority: int
    since: float
    number: int
    """Of a ticket within its worker, or of a run among those with the same time."""
    state: int = WAITING
    session: int = 0
    """That of a ticket's worker, and 0 for a run."""


class Turns(msgspec.Struct, array_like=True):
    """The numbers of a worker's tickets that have a permit now, and of those that will have one in a moment."""

    granted: list[int] = []
    soon: list[int] = []
    has_rate: bool = False
    """Whether the server needs to hear of each start at once."""


class LimitRecord(msgspec.Struct, omit_defaults=True):
    """The value of a limit's component."""

    version: int
    paused_until: float = 0.0
    starts: list[tuple[float, int]] = []
    unstarted: int = 0
    """For a rate: the recent starts, and the tickets that had a permit but had not reported their start."""


class LimitHolder(msgspec.Struct, frozen=True):
    """A step, a block of ``acquire()`` or a run that has a permit. ``worker`` is empty for a run."""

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
    """The state of a limit. Blocks of ``acquire()`` count as steps.

    ``holders`` has the first hundred, and ``lanes`` the hundred longest of the highest priorities.
    """

    name: str
    bounds: Bounds
    running_steps: int
    waiting_steps: int
    admitted_runs: int
    queued_runs: int
    oldest_seconds: float
    starts_per_second: float
    """Over the last ten seconds."""
    paused_seconds: float
    """How much longer the limit is paused."""
    missing_workers: tuple[str, ...] = ()
    """After a move, the limit grants nothing until these workers have named their holders."""
    holders: tuple[LimitHolder, ...] = ()
    lanes: tuple[Lane, ...] = ()
