"""Lets the simulator run a class with ``@quorate.command``, encoded as its real replicas encode it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, final

from quorate.replicated.classes import machine_of
from quorate.replicated.machine import Failure

__all__ = ["Raised", "SimulatedObject", "effect_of_snapshots"]

LOADS_MAX: Final = 100
"""How often :func:`effect_of_snapshots` loads a snapshot. Each load takes time in proportion to the state."""


@dataclass(frozen=True)
class Raised:
    """The result of a command that has raised an exception. Nodes agree if their exceptions have the same class."""

    kind: type[Exception]
    error: Exception = field(compare=False)


@final
class SimulatedObject:
    """A :class:`~quorate.testing.StateMachine` around an object with commands. It has the latest version."""

    def __init__(self, cls: Callable[[], Any]) -> None:
        self.machine = machine_of(cls)

    def apply(self, index: int, command: bytes) -> Any:
        result = self.machine.detach(self.machine.apply(index, command))
        return Raised(type(result.error), result.error) if isinstance(result, Failure) else result

    def snapshot(self) -> bytes:
        data = self.machine.snapshot()
        self.machine.check_snapshot(data)
        return data

    def restore(self, data: bytes) -> None:
        self.machine.restore(data, [], self.machine.shape)


def effect_of_snapshots(cls: Callable[[], Any], commands: list[bytes]) -> str:
    """Return how a replica that often loads snapshots comes to differ from one that never does, or "" if it does not.

    Simulated nodes share a process, and rarely load a snapshot. So their sets would mostly have the same order.
    """
    from quorate.values.comparison import differing_fields, has_same_data  # they need msgspec

    steady, loading = SimulatedObject(cls), SimulatedObject(cls)
    advice = "after a snapshot was loaded; look for a command that depends on the order of a set, as pop() does"
    for index, command in enumerate(commands, 1):
        if index % (len(commands) // LOADS_MAX + 1) == 0:
            with contextlib.suppress(Exception):  # no replica would store a snapshot of this state
                loading.restore(loading.snapshot())
        one, other = steady.apply(index, command), loading.apply(index, command)
        if one != other and not has_same_data(one, other):
            return f"command {index} returns {other!r} instead of {one!r} {advice}"
    fields = differing_fields(steady.machine.state, loading.machine.state)
    return f"the state differs in {', '.join(fields)} {advice}" if fields else ""
