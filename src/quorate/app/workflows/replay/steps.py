"""The types that a replay reports to the run's state machine, and the error texts for runs that become stuck."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Coroutine
from typing import Any, Final, NamedTuple, TypeVar

from quorate.app.calling.reference import Reference
from quorate.app.core._core import Ending, Step
from quorate.app.core.records.call_id import fingerprint
from quorate.app.core.records.runs import JournalEntry
from quorate.app.core.records.slots import Slot, place_of
from quorate.app.model.methods import Method
from quorate.app.workflows.replay.program import Program

__all__ = [
    "WAITS", "Ending", "Fault", "Step", "address_of", "await_in_order", "describe_different_arguments",
    "describe_different_database", "describe_different_step", "is_workflow", "why_not_a_step",
]  # fmt: skip

T = TypeVar("T")

WAITS: Final = ("sleep", "signal", "child")
"""The kinds of steps that only wait, so that the worker has nothing to execute for them."""
_ADVICE: Final = "Deploy code that executes the same steps as before, and put the change under `if self.patched(...)`"


class Fault(NamedTuple):
    """Why a run is stuck, and where."""

    reason: str
    line: str
    error: BaseException | None = None
    traceback: str = ""
    is_logged: bool = False
    """Whether an attempt has already logged it as an error, in the worker and the context in which it happened."""


def is_workflow(reference: Reference) -> bool:
    """Return whether a reference points to a workflow's run, and not to another kind of component."""
    return bool(reference.definition.is_workflow)


async def await_in_order(first: Coroutine[Any, Any, object], second: Coroutine[Any, Any, T]) -> T:
    """Await one coroutine and then another, and return the result of the second."""
    with contextlib.closing(second):
        await first
        return await second


def describe_different_arguments(step: Step, difference: str = "") -> str:
    """Return the reason for a stuck run: a step's arguments differ from those in the journal."""
    where = f" ({difference})" if difference else ""
    return (
        f"{step.name} has different arguments than when it first ran{where}: take random values from a @q.step and "
        f"the time from q.now(). If the code has changed: {_ADVICE[0].lower()}{_ADVICE[1:]}"
    )


def describe_different_database(step: Step, database: str) -> str:
    """Return the reason for a stuck run if ``step`` no longer uses ``database``, or "" if it still does.

    An earlier attempt at the step has begun a transaction in that database, which may have committed.
    """
    if step.policy.transaction is not None and step.policy.transaction.database.name == database:
        return ""
    return (
        f"{step.name} has begun a transaction in the database {database}, which may have committed, but the code does "
        "not use that database there: restore its transaction= until the run has passed this step"
    )


def address_of(reference: Reference) -> str:
    """Return the part of a call's journal key that identifies the receiver: a hash of the receiver's key and slot."""
    return _hash_address(reference.key, reference.slot)


@functools.lru_cache(maxsize=16)  # a child's start and its result need the same address right after each other
def _hash_address(key: bytes, slot: Slot) -> str:
    return fingerprint(key, place_of(slot))[:20]


def describe_different_step(entry: JournalEntry, position: int, other: Step | None) -> str:
    """Return the reason for a stuck run: the code awaits ``other``, but the journal has ``entry`` at that position."""
    instead = "has ended" if other is None else f"awaits {other.name}"
    return (
        f"the code does not match the journal: step {position} was {entry.name} at {entry.line}, but run() {instead} "
        f"instead. {_ADVICE}. If no code fits all runs, repair this one with `quorate app runs resume --from-step`"
    )


def why_not_a_step(program: Program, reference: Reference, method: Method) -> str:
    """Return why this call cannot become a step, so that ``run()`` must not make it. Return "" if it can."""
    if not (method.is_exactly_once or method.is_read):
        return (
            f"{method.shown} is a plain {method.kind}, which a replay would repeat: declare it with "
            "@q.call(idempotent=True), or call it inside a @q.step"
        )
    if reference.idempotency_key is not None:
        return f"a call of {method.shown} from run() takes effect once anyway: remove idempotency_key="
    if reference.definition.app.extensions is not program.extensions:
        return f"{reference!r} belongs to another app: call it inside a @q.step"
    return ""
