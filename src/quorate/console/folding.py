"""Turns the steps of a run into the rows of its timeline, and folds loops into one row each. Pure."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from quorate.app.workflows.operations.control import RepairReport, StepReport

__all__ = ["Row", "Tally", "fold", "is_troubled", "place_repairs", "tally", "unfolded"]

FOLD_STEPS_MIN: Final = 4
"""Fewer steps are easier to read one by one."""


class Row(NamedTuple):
    """One step, or the consecutive steps of a loop. ``first`` is the number of the first in the run, from 1."""

    first: int
    steps: Sequence[StepReport]

    @property
    def last(self) -> int:
        """The number of the last step."""
        return self.first + len(self.steps) - 1


class Tally(NamedTuple):
    """The steps that have the same name and state."""

    name: str
    state: str
    steps: list[StepReport]


def is_troubled(step: StepReport) -> bool:
    """Return whether a step has failed, or has needed more than one attempt."""
    return step.state == "failed" or bool(step.failures) or step.attempts > 1


def _common_name(step: StepReport) -> str:
    """Return the name of a step without the key that it calls, since a loop often calls another key in each round."""
    if step.kind not in ("call", "read", "child"):
        return step.name
    target, _, method = step.name.rpartition(".")
    return f"{target.partition(' ')[0]}.{method}"


def tally(steps: Iterable[StepReport]) -> list[Tally]:
    """Group steps by name and state, in the order in which they first occur."""
    groups: dict[tuple[str, str], list[StepReport]] = {}
    for step in steps:
        groups.setdefault((_common_name(step), step.state), []).append(step)
    return [Tally(name, state, members) for (name, state), members in groups.items()]


def place_repairs(steps: Sequence[StepReport], repairs: Iterable[RepairReport]) -> dict[int, list[RepairReport]]:
    """Return the repairs by the number of the step that follows them. That step may not have begun yet."""
    positions = [step.position for step in steps if step.position]
    placed: dict[int, list[RepairReport]] = {}
    for repair in repairs:
        placed.setdefault(bisect.bisect_left(positions, repair.position) + 1, []).append(repair)
    return placed


def unfolded(steps: Sequence[StepReport], first: int = 1) -> list[Row]:
    """Return a row for each step."""
    return [Row(number, (step,)) for number, step in enumerate(steps, first)]


def fold(steps: Sequence[StepReport], cuts: Iterable[int] = ()) -> list[Row]:
    """Return the rows of a run. A failure or retry has its own row, and a new row begins at each number in ``cuts``."""
    bounds = {0, len(steps), *(min(number - 1, len(steps)) for number in cuts)}
    previous = None
    for index, step in enumerate(steps):
        phase = step.position > 0, step.is_compensation
        if phase != previous:
            bounds.add(index)
        if is_troubled(step):
            bounds.update((index, index + 1))
        previous = phase
    return [row for start, end in itertools.pairwise(sorted(bounds)) for row in _loops(steps[start:end], start + 1)]


def _loops(steps: Sequence[StepReport], first: int) -> Iterator[Row]:
    """Yield the rows of steps that may all be folded.

    A loop ends where none of its steps occurs again. This needs no fixed period, so it also finds loops with branches,
    nested loops, and parallel loops whose steps end in any order.
    """
    origins = [(step.kind, _common_name(step), step.line) for step in steps]
    last_index = {origin: index for index, origin in enumerate(origins)}
    start = end = 0
    for index, origin in enumerate(origins):
        end = max(end, last_index[origin])
        if index == end:
            loop = steps[start : end + 1]
            yield from [Row(first + start, loop)] if len(loop) >= FOLD_STEPS_MIN else unfolded(loop, first + start)
            start = end + 1
