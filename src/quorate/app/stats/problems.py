"""The current failures in this worker, for ``quorate app status``.

A worker that has problems keeps them in one row of the store, which belongs to its session::

    problems/<worker>

The row is not a part of the table, because every process of the app follows the table. A worker without problems writes
nothing.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Mapping
from typing import Final, NamedTuple, Protocol, final

import msgspec

from quorate.aio import Client
from quorate.app.core.records.slots import SlotId
from quorate.app.model.definition import Definition
from quorate.app.stats.traffic import Outcomes
from quorate.errors import CallFailed, Moved, QuorateError

__all__ = [
    "PROBLEMS",
    "UNREACHABLE",
    "FailingStep",
    "Problem",
    "Problems",
    "describe_error",
    "find_unreachable",
    "first_line",
    "read_problems",
]

PROBLEMS: Final = "problems/"
UNREACHABLE: Final = "ping"
"""The action of a problem without a component, whose subject is a worker."""
COUNTED_SECONDS: Final = 3600.0
"""How long a count is shown after its last event."""
KEPT_MAX: Final = 20
"""How many problems of one component a worker shows: the latest ones."""
ERROR_MAX: Final = 200
"""Longest text of an error, in characters."""
WRITE_SECONDS: Final = 2.0
"""Shortest time between two writes. A singleton that always fails is activated every second."""

_log = logging.getLogger("quorate.app")


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """Something that has failed and has not succeeded since. Times are in seconds since 1970."""

    component: str
    subject: str
    """The component with its key. The jobs of an app are the keys of a component ``jobs``."""
    action: str
    """The failing action: a method of the component, or the run of a job."""
    error: str
    failures: int
    failed_at: float
    retry_at: float | None = None
    """When the action is retried. None if an activation has failed.

    An activation is retried by the next call, or after a second for a singleton or a daemon.
    """


class FailingStep(NamedTuple):
    """A step of a run that has failed, and has no outcome yet."""

    error: str
    failures: int
    retry_at: float | None


class ProblemSlot(Protocol):
    """The attributes of an owned slot that :class:`Problems` uses."""

    slot_id: SlotId
    definition: Definition
    closing: bool

    def describe(self, key: bytes) -> str: ...


type ProblemId = tuple[SlotId, bytes, str]
"""The slot, the key and the action. The action of a step begins with ``_STEP_PREFIX``."""
_STEP_PREFIX: Final = "step:"


@final
class Problems:
    """The problems of this worker."""

    def __init__(self) -> None:
        self.outcomes: Final[dict[str, Outcomes]] = defaultdict(Outcomes)
        """The outcomes of calls, by component."""
        self._counts: dict[tuple[str, str], Problem] = {}
        self._unreachable: list[Problem] = []
        self._problems: dict[str, dict[ProblemId, Problem]] = {}
        """The problems by component, oldest first."""
        self.changed = asyncio.Event()

    def add(
        self,
        owned: ProblemSlot,
        key: bytes,
        action: str,
        error: str | QuorateError,
        *,
        failures: int = 0,
        failed_at: float | None = None,
        retry_at: float | None = None,
    ) -> None:
        """Add or update a problem of a slot that this worker owns.

        By default, the time of the failure is now, and the count of failures grows by one.
        """
        if owned.closing or isinstance(error, Moved):
            return  # the next owner or activation continues the work
        if isinstance(error, QuorateError):
            error = describe_error(error)
        component = owned.slot_id[0]
        problems = self._problems.setdefault(component, {})
        id = (owned.slot_id, key, action)
        previous = problems.pop(id, None)
        if not failures:
            failures = 1 if previous is None else previous.failures + 1
        failed_at = time.time() if failed_at is None else failed_at
        subject = owned.describe(key)
        name = action.removeprefix(_STEP_PREFIX)
        problem = problems[id] = Problem(component, subject, name, first_line(error), failures, failed_at, retry_at)
        if action in ("__init__", "on_activate"):  # a singleton or a reminder has no call that would fail with it
            self.outcomes[component].add_failure(f"{subject} could not be activated: {problem.error}")
            owned.definition.extensions.count("activation_failed", component)
        if len(problems) > KEPT_MAX:
            del problems[next(iter(problems))]
        if problem != previous:
            self.changed.set()

    def count(self, event: str, definition: Definition, subject: str, method: str, reason: str) -> None:
        """Log and count a mishap of some work: ``event`` is "interrupted", "late", "dropped" or "set aside"."""
        _log.warning("%s: %s() was %s: %s", subject, method, event, reason)
        definition.extensions.count(event, definition.name)
        id = (definition.name, f"{method}() {event}")
        number = self._counts[id].failures + 1 if id in self._counts else 1
        self._counts[id] = Problem(definition.name, subject, id[1], first_line(reason), number, time.time())
        self.changed.set()

    def set_unreachable(self, worker: str | None, error: str = "") -> None:
        """Name the worker that this one cannot reach, or None."""
        if worker != next((problem.subject for problem in self._unreachable), None):
            self._unreachable = []
            if worker is not None:
                _log.warning("%s", error)
                self._unreachable = [Problem("", worker, UNREACHABLE, first_line(error), 1, time.time())]
            self.changed.set()

    def unreachable(self) -> tuple[str, ...]:
        """Return the workers that this one cannot reach."""
        return tuple(problem.subject for problem in self._unreachable)

    def unhealthy(self) -> dict[str, str]:
        """Return a key whose ``health()`` raises, with its error, for each component that has one."""
        return {
            component: f"health() of {problem.subject} raises {problem.error}"
            for component, problems in self._problems.items()
            for problem in problems.values()
            if problem.action == "health"
        }

    @property
    def calls(self) -> int:
        """The number of calls that have arrived so far."""
        return sum(outcomes.total for outcomes in self.outcomes.values())

    @property
    def is_empty(self) -> bool:
        """Whether there is no problem to remove."""
        return not self._problems

    def remove(self, owned: ProblemSlot, key: bytes, action: str) -> None:
        """Remove a problem, if there is one, because the action has succeeded."""
        if self._problems:  # usually empty
            self._discard(owned.slot_id[0], [(owned.slot_id, key, action)])

    def set_steps(self, owned: ProblemSlot, key: bytes, steps: Mapping[str, FailingStep]) -> None:
        """Replace the listed failing steps of a run with ``steps``, which maps names to their failures."""
        component = owned.slot_id[0]
        if not (steps or component in self._problems):
            return
        listed = {
            id[2].removeprefix(_STEP_PREFIX): (problem.failures, problem.retry_at)
            for id, problem in self._problems.get(component, {}).items()
            if id[:2] == (owned.slot_id, key) and id[2].startswith(_STEP_PREFIX)
        }
        self._discard(component, [(owned.slot_id, key, _STEP_PREFIX + name) for name in listed if name not in steps])
        for name, (error, failures, retry_at) in steps.items():
            if listed.get(name) != (failures, retry_at):
                self.add(owned, key, _STEP_PREFIX + name, error, failures=failures, retry_at=retry_at)

    def disown(self, slot_id: SlotId) -> None:
        """Remove the problems of a slot that this worker does not own any more."""
        if self._problems:
            self._discard(slot_id[0], [id for id in self._problems.get(slot_id[0], ()) if id[0] == slot_id])

    def _discard(self, component: str, ids: list[ProblemId]) -> None:
        problems = self._problems.get(component, {})
        for id in ids:
            if problems.pop(id, None) is not None:
                self.changed.set()
        if not problems:
            self._problems.pop(component, None)

    async def publish(self, write: Callable[[bytes | None], Awaitable[None]]) -> float:
        """Write the row, or delete it if no problem is left. Returns when to repeat that, unless ``changed`` is set."""
        rows = [problem for problems in self._problems.values() for problem in problems.values()]
        oldest = time.time() - COUNTED_SECONDS
        self._counts = {id: count for id, count in self._counts.items() if count.failed_at > oldest}
        rows += [*self._counts.values(), *self._unreachable]
        try:
            await write(msgspec.json.encode(rows) if rows else None)
        except QuorateError as error:
            _log.debug("cannot write the problems of this worker: %s", error)
            self.changed.set()
        await asyncio.sleep(WRITE_SECONDS)
        # Counts expire, and a lost session deletes the row.
        return 10 * WRITE_SECONDS if self._counts or self._unreachable else math.inf


def describe_error(error: QuorateError) -> str:
    """Return the type and the text of an error, or of the user's exception that it stands for."""
    return f"{error.type}: {error.text}" if isinstance(error, CallFailed) else f"{type(error).__name__}: {error}"


def first_line(error: str, length_max: int = ERROR_MAX) -> str:
    """Return the beginning of an error, for a table.

    >>> first_line("ValueError: no such key\\nin this table"), first_line("KeyError: ")
    ('ValueError: no such key', 'KeyError')
    """
    line = error.partition("\n")[0].removesuffix(": ").encode(errors="backslashreplace").decode()
    return line if len(line) <= length_max else f"{line[: length_max - 1]}…"


def find_unreachable(problems: Mapping[str, list[Problem]], workers: Container[str]) -> dict[str, str]:
    """Map each worker that cannot reach another of the ``workers`` to the name of that other worker."""
    return {
        name: problem.subject
        for name, reported in problems.items()
        for problem in reported
        if not problem.component and problem.subject in workers and problem.subject != name
    }


async def read_problems(client: Client) -> dict[str, list[Problem]]:
    """Return the problems of all workers of an app, by worker."""
    by_worker: dict[str, list[Problem]] = {}
    for row in await client.range(prefix=PROBLEMS):
        try:
            by_worker[row.key.decode().removeprefix(PROBLEMS)] = msgspec.json.decode(row.value, type=list[Problem])
        except msgspec.DecodeError as error:  # written by a later version
            _log.warning("ignored the key %r of the app, which cannot be read: %s", row.key, error)
    return by_worker
