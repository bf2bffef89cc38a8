"""Keeps the outcomes of a run's children across ``restart()``, in case the children are erased later.

Each outcome is stored under the child's workflow and id. To bound their number, two stored maps are used in rotation.
When the current map has received ``OUTCOMES_PER_MAP`` outcomes, the other map is cleared and becomes the current one.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from quorate.app.core._core import Step
from quorate.app.core.records.runs import JOURNAL, JournalEntry, RunRecord
from quorate.app.state.view import StateView
from quorate.app.workflows.journal import old_rules
from quorate.app.workflows.journal.commit import RunCommit
from quorate.app.workflows.journal.records import CHILD, Parent

__all__ = ["add_earlier_outcome", "earlier_map_names", "find_outcomes", "is_outdated", "keep_earlier_outcomes"]

OUTCOMES_PER_MAP: Final = 500


def _map_name(number: int) -> str:
    """Return the name of the map that holds the outcome with this sequence number, counted from 0."""
    return f"earlier{number // OUTCOMES_PER_MAP % 2}"


def _child_of(subscription: str) -> str:
    """Turn the key of a call to a child into the child's name: ``Bill.start@address#1`` into ``Bill@address``."""
    method, _, address = subscription.rpartition("#")[0].rpartition("@")
    return f"{method.rpartition('.')[0]}@{address}"


async def find_outcomes(state: StateView, count_max: int, size_max: int) -> dict[str, JournalEntry]:
    """Return the outcomes that children have sent to a run, by the key of the subscribing call, oldest first.

    The oldest are left out if there are more than ``count_max`` outcomes, or more than ``size_max`` bytes.
    """
    outcomes: list[tuple[str, JournalEntry]] = []
    async for name, outcome in state.map(JOURNAL, JournalEntry).items(CHILD):
        outcomes.append((name[len(CHILD) :], outcome))
        outcomes.sort(key=lambda item: item[1].started)
        while len(outcomes) > min(count_max, OUTCOMES_PER_MAP) or sum(entry.size for _, entry in outcomes) > size_max:
            del outcomes[0]
    return dict(outcomes)


def keep_earlier_outcomes(commit: RunCommit, count: int, outcomes: dict[str, JournalEntry]) -> int:
    """Add outcomes of children to a commit, so that they survive ``restart()``.

    The keys of ``outcomes`` name the calls that subscribed to the children. ``count`` is how many outcomes the run has
    stored this way so far (``RunRecord.earlier``). Returns the new count.
    """
    for number, (subscription, outcome) in enumerate(outcomes.items(), count):
        if number >= 2 * OUTCOMES_PER_MAP and not number % OUTCOMES_PER_MAP:
            commit.cleared += (_map_name(number),)
        commit.rows += ((_map_name(number), _child_of(subscription), outcome),)
    return count + len(outcomes)


def earlier_map_names(count: int) -> tuple[str, ...]:
    """Return the names of the maps that are in use after a run has kept ``count`` outcomes."""
    return tuple(map(_map_name, range(0, min(count, 2 * OUTCOMES_PER_MAP), OUTCOMES_PER_MAP)))


async def add_earlier_outcome(state: StateView, record: RunRecord, step: Step) -> bytes:
    """Return the encoded arguments to send for the call ``step``. They are unchanged unless it is a ``follow`` call.

    A parent sends ``follow`` when it awaits the ``result()`` of a child without starting it. If the parent has an
    outcome of that child from an earlier ``result()``, or from before a ``restart()``, the outcome is added to the
    arguments. If the child has been erased meanwhile, the reply to ``follow`` is that outcome.
    """
    key, arguments = step.key, step.arguments
    if not (".follow@" in key and step.reference.definition.is_workflow):
        return arguments
    for map_name, name in _places_of_outcome(record, key):
        if (outcome := await state.map(map_name, JournalEntry).get(name)) is not None:
            parent, _ = msgspec.msgpack.decode(arguments, type=tuple[Parent, bytes])
            return msgspec.msgpack.encode((msgspec.structs.replace(parent, earlier=outcome), b""))
    return arguments


async def is_outdated(state: StateView, record: RunRecord, key: str, outcome: JournalEntry) -> bool:
    """Return whether the run has kept the outcome of a newer run of the child that the call ``key`` subscribed to."""
    for map_name, name in _places_of_earlier_outcome(record, key):
        if (kept := await state.map(map_name, JournalEntry).get(name)) is not None:
            return kept.started > outcome.started
    return False


def _places_of_outcome(record: RunRecord, key: str) -> Iterator[tuple[str, str]]:
    """Yield the maps and names that may have an outcome for the ``follow`` call ``key``, newest first."""
    target, _, number = key.rpartition("#")
    if not old_rules.keeps_first_result(record) and int(number) > 1:
        yield JOURNAL, f"{CHILD}{target}#{int(number) - 1}"
    yield from _places_of_earlier_outcome(record, key)


def _places_of_earlier_outcome(record: RunRecord, key: str) -> Iterator[tuple[str, str]]:
    """Yield the maps and names that may have an outcome of that child from before a ``restart()``, newest first."""
    if record.earlier:
        yield _map_name(record.earlier - 1), _child_of(key)
    if record.earlier > OUTCOMES_PER_MAP:
        yield _map_name(record.earlier - 1 + OUTCOMES_PER_MAP), _child_of(key)
