"""What :func:`quorate.testing.explore` has found, and the text that explains it."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, final

__all__ = ["EventLog", "ExplorationFailed", "Fault", "Finding", "describe_error"]

EVENTS_BEFORE: Final = 4
EVENTS_AFTER: Final = 12
"""How many events a failure report shows before the first fault, and how many from the last fault on."""

_FAULT_TEXTS: Final = {
    "crash before": "the worker dies before {} has had its effect",
    "crash after": "the worker dies before the outcome of {} is stored",
    "error before": "an attempt at {} fails before its code runs",
    "error after": "the attempt at {} fails although it has had its effect",
    "cancel before": "the run is canceled before {} has had its effect",
    "cancel after": "the run is canceled after {} has had its effect, but before run() has its result",
    "overlap at": "the worker is lost, but its attempt at {} goes on beside the repetition",
    "late at": "the worker is lost, and its attempt at {} is delayed until the run is over",
    "move at": "the run or key moves to another worker during {}",
    "deploy at": "the new app replaces the old one during {}",
}
_REPEAT_ADVICE: Final = (
    "This code can run again after it has had its effect. Give the other service an idempotency key that is the same "
    "in each attempt, such as q.step_id() in a step."
)
_REPLAY_ADVICE: Final = (
    "Only what is stored survives, and run() is replayed from the top. Move random values, the time and I/O into a "
    "step, and let a step return its result instead of setting an attribute."
)
_ADVICE: Final = {
    "crash after": _REPEAT_ADVICE,
    "error after": _REPEAT_ADVICE,
    "cancel before": "Each earlier action needs a compensation, and so does a child that start() has begun. A "
    "compensation also runs if its action never happened. If run() catches q.Canceled, raise it again.",
    "cancel after": "Call on_failure() before the action that it undoes, and let it check whether undoing is still "
    "right. If run() catches q.Canceled, raise it again.",
    "overlap at": "Two attempts can both pass a check before either acts. Let the other service decide in one request, "
    "with q.step_id() as an idempotency key.",
    "late at": "An action can arrive after its compensation. Let the compensation leave a mark that refuses it.",
    "deploy at": "The new code has to continue the runs of the old one. Put the change behind self.patched().",
}


class Fault(NamedTuple):
    """A fault to inject: its kind, its moment ("before", "after" or "at"), and the step, call, wait or message."""

    kind: str
    moment: str
    point: str

    def __str__(self) -> str:
        return " ".join(self)


def describe_error(error: BaseException) -> str:
    """Return the class of an error, and the first line of its text."""
    return ": ".join([type(error).__name__, *str(error).splitlines()[:1]])


@final
class EventLog:
    """The events of one execution of the scenario, in order. Consecutive equal events are stored once, with a count."""

    def __init__(self) -> None:
        self.events: Final[list[tuple[str, int]]] = []
        self.is_closed = False
        """Whether the scenario has ended, so that further events are ignored."""
        self._fault_positions: list[int] = []
        """The positions of the faults among the events."""

    def add(self, text: str, line: str = "") -> None:
        """Add an event, with the line of code at which it has happened."""
        if self.is_closed:
            return
        text = f"{text} ({line})" if line else text
        count = self.events.pop()[1] if self.events and self.events[-1][0] == text else 0
        self.events.append((text, count + 1))

    def add_fault(self, fault: Fault, subject: str, line: str) -> None:
        """Add an injected fault."""
        self._fault_positions.append(len(self.events))
        self.add("FAULT: " + _FAULT_TEXTS[f"{fault.kind} {fault.moment}"].format(subject), line)

    def __str__(self) -> str:
        lines = [
            f"{number:>3}. {text}" + f", {count} times" * (count > 1)
            for number, (text, count) in enumerate(self.events, 1)
        ]
        first, last = min(self._fault_positions, default=0), max(self._fault_positions, default=0)
        if len(lines) > last + EVENTS_AFTER:
            lines[last + EVENTS_AFTER - 3 : -2] = ["     ..."]
        if first > EVENTS_BEFORE:
            lines[: first - EVENTS_BEFORE + 1] = ["     ..."]
        return "\n".join(lines)


@final
@dataclass(frozen=True)
class Finding:
    """A trial that has failed. A trial is one execution of the scenario.

    * ``point``: where the fault was injected, such as "Checkout.charge". Empty if the trial had no fault.
    * ``fault``, ``moment``: such as "crash" and "after". Both are empty if the trial had no fault.
    * ``error``: what the scenario has raised, or an AssertionError that says what else went wrong.
    * ``only``: the value of ``only=`` that repeats the trial.
    * ``story``: the numbered events of the trial and its result, as text.
    """

    point: str
    fault: str
    moment: str
    error: BaseException
    only: str
    story: str


@final
class ExplorationFailed(AssertionError):
    """The scenario of :func:`explore` has failed.

    ``findings`` has a :class:`Finding` for each failed trial, beginning with the one that has the fewest events.
    """

    def __init__(self, summary: str, findings: Sequence[Finding]) -> None:
        self.findings: Final = list(findings)
        groups: dict[tuple[str, str], list[Finding]] = {}
        for finding in findings:
            groups.setdefault((finding.point, describe_error(finding.error)), []).append(finding)
        super().__init__("\n\n".join([summary, *(_format_findings(*group) for group in groups.values())]))


def _format_findings(finding: Finding, *others: Finding) -> str:
    parts = [finding.story]
    if finding.fault:
        advice = _ADVICE.get(f"{finding.fault} {finding.moment}", _REPLAY_ADVICE)
        if finding.fault in ("crash", "move") and " is stuck at " in str(finding.error):
            advice = _REPLAY_ADVICE
        parts.append(textwrap.fill(f"Hint: {advice}", 100))
        parts.append(f'Repeat it with explore(..., only="{finding.only}")')
        parts += [f'The same happens with only="{other.only}"' for other in others]
    return f"{finding.only or 'no fault'}:\n" + textwrap.indent("\n".join(parts), "  ")
