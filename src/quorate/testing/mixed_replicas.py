"""Runs two versions of a replicated class on one log, as during a deployment. It needs no cluster."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Concatenate, Final, final

from quorate.errors import InvalidArgument, Rejected
from quorate.replicated.classes import machine_of
from quorate.replicated.codec import CODEC_ERRORS
from quorate.replicated.machine import Failure, Machine, check_version, commands_of

__all__ = ["MixedReplicas"]


_ADVICE: Final = "put the change into a command with the next since=, which can be called only after the upgrade"


@final
class MixedReplicas[Old, New]:
    """A replica with the deployed code of a class, and one with the code that you want to deploy.

    Make the calls that both versions of your program make. Both replicas apply each call, and then load each other's
    snapshot. A call raises AssertionError if a replica would stop, if their states differ, or if no snapshot can be
    taken. ``version`` is that of the deployed object, and by default the highest that the old commands need.
    """

    def __init__(self, old: type[Old], new: type[New], *, version: int | None = None) -> None:
        for cls in (old, new):
            if not commands_of(cls):
                raise InvalidArgument(f"invalid class {cls!r}: expected a class with @quorate.command methods")
        self._classes: dict[str, type] = {"old": old, "new": new}
        self._machines = {side: machine_of(cls) for side, cls in self._classes.items()}
        self._version = self._machines["old"].version if version is None else check_version(version)
        self._index = 0
        self._check_snapshots("before the first command")

    def call_old[**P, R](self, method: Callable[Concatenate[Old, P], R], /, *arguments: P.args, **named: P.kwargs) -> R:
        """Call a command of the old class. Return and raise as :meth:`quorate.Replica.call` does."""
        if "old" not in self._machines:
            raise Rejected("the old replica has stopped, because the object was upgraded; use call_new()")
        result: R = self._call("old", method, arguments, named)
        return result

    def call_new[**P, R](self, method: Callable[Concatenate[New, P], R], /, *arguments: P.args, **named: P.kwargs) -> R:
        """Call a command of the new class. Return and raise as :meth:`quorate.Replica.call` does."""
        result: R = self._call("new", method, arguments, named)
        return result

    def upgrade(self, version: int) -> None:
        """End the deployment. If this raises the object's version, only the new replica applies later calls."""
        if check_version(version) > self._version:
            self._version = version
            self._machines.pop("old", None)
            self._machines["new"].upgrade(self._machines["new"].fields)

    def _call(self, caller: str, method: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        command, version = self._machines[caller].encode(method, arguments, named)
        if version > self._version:
            raise Rejected(
                f"the command needs version {version}, but the object has version {self._version}; call "
                f"upgrade({version}) first"
            )
        self._index += 1
        when = f"after the {caller} code has called {method.__name__}()"
        results = {}
        for side, machine in self._machines.items():
            try:
                results[side] = machine.detach(machine.apply(self._index, command))
            except InvalidArgument as error:
                raise _stopped(side, when, error) from None
        self._check_snapshots(when)
        if isinstance(result := results[caller], Failure):
            raise result.error
        return result

    def _check_snapshots(self, when: str) -> None:
        snapshots = {side: _snapshot_of(side, machine, when) for side, machine in self._machines.items()}
        for side, machine in self._machines.items():
            other = "new" if side == "old" else "old"
            if other not in snapshots or (writer := self._machines[other]).lacks_values:
                continue
            try:
                machine_of(self._classes[side]).restore(snapshots[other], sorted(writer.used), writer.shape)
            except CODEC_ERRORS as error:
                raise _stopped(side, when, f"it cannot load a snapshot of the {other} code: {error}") from None
            verdict = machine.compare(snapshots[side], snapshots[other], writer.shape)
            removed = {re.split(r"[.\[]", path)[1] for path in verdict.dropped} if side == "old" else set()
            if fields := [name for name in verdict.differing if name not in removed]:
                raise AssertionError(
                    f"old and new replicas differ in {', '.join(fields)} {when}; keep the meaning of old commands and "
                    f"the defaults of old fields, and {_ADVICE}"
                )


def _snapshot_of(side: str, machine: Machine, when: str) -> bytes:
    try:
        data = machine.snapshot()
        if not (side == "old" and machine.lacks_values):  # that replica would leave snapshots to the new code
            machine.check_snapshot(data)
    except CODEC_ERRORS as error:
        raise AssertionError(f"the {side} code cannot take a snapshot {when}: {error}") from None
    return data


def _stopped(side: str, when: str, reason: object) -> AssertionError:
    if side == "old":
        return AssertionError(f"every old replica stops {when}, also after a rollback: {reason}; {_ADVICE}")
    return AssertionError(f"every new replica stops {when}: {reason}; keep accepting all that the old code stores")
