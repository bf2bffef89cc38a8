"""What fails in this worker and is tried again: activations, timers, reminders and jobs, for ``quorate app status``.

A worker that has problems keeps them in one row of the store, which belongs to its session::

    problems/<worker>

The row is not a part of the table, because every process of the app follows the table. A worker without problems writes
nothing.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, TypeAlias, final

import msgspec

from quorate.aio import Client
from quorate.app.model.definition import Definition, describe
from quorate.app.model.slots import SlotId
from quorate.errors import CallFailed, Moved, QuorateError

if TYPE_CHECKING:
    from quorate.app.hosting.host import OwnedSlot

__all__ = ["PROBLEMS", "Problem", "Problems", "read_problems"]

PROBLEMS: Final = "problems/"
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
    """What fails: a method of the component, or the run of a job."""
    error: str
    failures: int
    failed_at: float
    retry_at: float | None = None
    """None for an activation: the next call starts it, or a singleton or daemon is activated again after a second."""


ProblemId: TypeAlias = tuple[SlotId, bytes, str]
"""The slot, the key and the action."""


@final
class Problems:
    """The problems of this worker."""

    def __init__(self, definitions: Mapping[str, Definition]) -> None:
        self._definitions = definitions
        self._problems: dict[str, dict[ProblemId, Problem]] = {}
        """By component, the latest one last."""
        self._changed = asyncio.Event()

    def add(
        self,
        owned: OwnedSlot,
        key: bytes,
        action: str,
        error: str | QuorateError,
        *,
        failures: int = 0,
        failed_at: float | None = None,
        retry_at: float | None = None,
    ) -> None:
        """Add or update a problem of a slot that this worker owns.

        By default it has failed now, and once more than before.
        """
        if owned.closing or isinstance(error, Moved):
            return  # it goes on with the next owner or activation
        if isinstance(error, QuorateError):
            kind, text = (error.type, error.text) if isinstance(error, CallFailed) else (type(error).__name__, error)
            error = f"{kind}: {text}"
        component, slot = owned.slot_id
        problems = self._problems.setdefault(component, {})
        id = (owned.slot_id, key, action)
        previous = problems.pop(id, None)
        if not failures:
            failures = 1 if previous is None else previous.failures + 1
        failed_at = time.time() if failed_at is None else failed_at
        subject = describe(self._definitions[component], key, slot)
        problem = problems[id] = Problem(
            component, subject, action, _first_line(error), failures, failed_at, retry_at
        )  # fmt: skip
        if len(problems) > KEPT_MAX:
            del problems[next(iter(problems))]
        if problem != previous:
            self._changed.set()

    def remove(self, owned: OwnedSlot, key: bytes, action: str) -> None:
        """Remove a problem, if there is one, because the action has succeeded."""
        if self._problems:  # rarely
            self._discard(owned.slot_id[0], [(owned.slot_id, key, action)])

    def disown(self, slot_id: SlotId) -> None:
        """Remove the problems of a slot that this worker does not own any more."""
        if self._problems:
            self._discard(slot_id[0], [id for id in self._problems.get(slot_id[0], ()) if id[0] == slot_id])

    def _discard(self, component: str, ids: list[ProblemId]) -> None:
        problems = self._problems.get(component, {})
        for id in ids:
            if problems.pop(id, None) is not None:
                self._changed.set()
        if not problems:
            self._problems.pop(component, None)

    async def publish(self, write: Callable[[bytes | None], Awaitable[None]]) -> None:
        """Write the row when it changes, and delete it when no problem is left. Never returns."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            rows = [problem for problems in self._problems.values() for problem in problems.values()]
            try:
                await write(msgspec.json.encode(rows) if rows else None)
            except QuorateError as error:
                _log.debug("cannot write the problems of this worker: %s", error)
                self._changed.set()
            await asyncio.sleep(WRITE_SECONDS)


def _first_line(error: str) -> str:
    """
    >>> _first_line("ValueError: no such key\\nin this table"), _first_line("KeyError: ")
    ('ValueError: no such key', 'KeyError')
    """
    line = error.partition("\n")[0].removesuffix(": ")
    return line if len(line) <= ERROR_MAX else f"{line[: ERROR_MAX - 1]}…"


async def read_problems(client: Client) -> dict[str, list[Problem]]:
    """Return the problems of all workers of an app, by worker."""
    found: dict[str, list[Problem]] = {}
    for row in await client.range(prefix=PROBLEMS):
        try:
            found[row.key.decode().removeprefix(PROBLEMS)] = msgspec.json.decode(row.value, type=list[Problem])
        except msgspec.DecodeError as error:  # written by a later version  # noqa: PERF203
            _log.warning("ignored the key %r of the app, which cannot be read: %s", row.key, error)
    return found
