"""The public interface: :class:`Schedules`, from ``app.schedules()``. It checks all input before sending it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Final, final, overload

import msgspec

from quorate.app.common.durations import CALL_TIMEOUT
from quorate.app.common.names import is_printable
from quorate.app.model.definition import Definition
from quorate.app.model.listing import Listing
from quorate.app.schedules.records import ScheduleStatus, Terms, status_of
from quorate.app.schedules.when import Cron, Every
from quorate.app.tasks.task import Task, workflow_of
from quorate.app.values import flags
from quorate.app.workflows.journal.records import StartOptions
from quorate.app.workflows.workflow import Workflow
from quorate.client.reporting.exits import hides_locals
from quorate.errors import InvalidArgument, LimitExceeded

__all__ = ["Schedules"]


NAME_BYTES_MAX: Final = 200
"""The longest name of a schedule. A run's id is the name plus the due time, so this leaves room for the time."""
ARGUMENTS_BYTES_MAX: Final = 32 << 10
"""The size limit of a schedule's arguments. It is low, because each update and each started run stores them again."""


@final
class Schedules:
    """The schedules of an app, made by :meth:`App.schedules`.

    Besides the errors listed for it, each method may raise any error that a call to a component can raise.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self._by_name = definition.cls.by_name  # type: ignore[attr-defined]

    @overload
    async def set[**P](
        self, name: str, when: Cron | Every, target: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> None: ...
    @overload
    async def set[In](self, name: str, when: Cron | Every, target: type[Workflow[In, Any]], input: In, /) -> None: ...
    @hides_locals
    async def set(self, name: str, when: Cron | Every, target: Any, /, *args: Any, **kwargs: Any) -> None:
        """Create or replace a schedule: ``await schedules.set("digest/acme", q.Cron("0 7 * * *"), digest, "acme")``.

        * ``name``: printable text of 1 to 200 bytes. The id of each run is the name, ``@`` and the due time.
        * ``when``: a :class:`Cron` or an :class:`Every`.
        * ``target``: a task or a workflow of this app.
        * ``args``, ``kwargs``: the arguments of the task, or the input of the workflow.

        A paused schedule stays paused, and active runs continue. Repeating the call changes nothing.

        Raises InvalidArgument, and LimitExceeded for arguments of over 32 KiB. In both cases, nothing is stored.
        """
        reference = self._reference(name)
        if not isinstance(when, (Cron, Every)):
            raise InvalidArgument(f"invalid due times {when!r}: expected q.Cron(EXPRESSION) or q.Every(SECONDS)")
        workflow = vars(cls).get("__quorate__") if isinstance(cls := workflow_of(target), type) else None
        if workflow is None or not workflow.is_workflow or workflow.app.name != self._definition.app.name:
            raise InvalidArgument(
                f"invalid target {target!r}: expected a task or a workflow of the app {self._definition.app.name}"
            )
        if isinstance(target, Task):
            args, kwargs = (target.input(*args, **kwargs),), {}
        start = workflow.methods["start"]
        arguments = start.encode_message(args, kwargs)
        if len(arguments) > ARGUMENTS_BYTES_MAX:
            raise LimitExceeded(
                f"the arguments of the schedule {name!r} have {len(arguments):,} bytes, and at most "
                f"{ARGUMENTS_BYTES_MAX:,} fit: store the data elsewhere, and pass a reference to it"
            )
        signature = flags.flag_secret(msgspec.msgpack.encode(start.signature)) or b""
        options = StartOptions(when.group or "", int(when.priority))
        await reference.set(Terms(when._timing, when._policy, options, workflow.name, arguments, signature))

    async def get(self, name: str) -> ScheduleStatus | None:
        """Return the schedule called ``name``, or None. Raises InvalidArgument for an invalid name."""
        stored = await self._reference(name).look()
        return None if stored is None else status_of(stored)

    def list(self, *, prefix: str = "") -> Listing[ScheduleStatus]:
        """Yield the schedules whose names start with ``prefix``, sorted by name. Raises InvalidArgument."""
        if not isinstance(prefix, str):
            raise InvalidArgument(f"invalid prefix={prefix!r}: expected the beginning of a name")
        # This upper bound excludes no match: no name contains U+10FFFF, because that character is not printable.
        matches = self._by_name.find(since=prefix, before=prefix + "\U0010ffff")

        async def statuses() -> AsyncIterator[ScheduleStatus]:
            async for _, stored in matches:
                yield status_of(stored)

        return Listing(statuses())

    async def pause(self, name: str) -> None:
        """Skip the due times of the schedule ``name`` until :meth:`resume`. Raises InvalidArgument if it is unknown."""
        await self._reference(name).set_paused(True)

    async def resume(self, name: str) -> None:
        """Let the schedule ``name`` continue with its next due time. Raises InvalidArgument if it is unknown."""
        await self._reference(name).set_paused(False)

    async def trigger(self, name: str) -> str | None:
        """Add a run of the schedule ``name`` now, even if it is paused. The run is started shortly after this returns.

        Returns the id of the run, or None if the schedule's ``overlap`` option skips it because another run is active.
        Raises InvalidArgument if the schedule is unknown.
        """
        id: str | None = await self._reference(name).trigger()
        return id

    async def delete(self, name: str) -> bool:
        """Delete the schedule ``name``, and return whether it existed.

        Runs that have started continue. Runs that were still waiting to start are dropped.

        Raises InvalidArgument for an invalid name.
        """
        existed: bool = await self._reference(name).delete()
        return existed

    def _reference(self, name: str) -> Any:
        if not (isinstance(name, str) and is_printable(name) and 0 < len(name.encode()) <= NAME_BYTES_MAX):
            raise InvalidArgument(
                f"invalid name of a schedule {name!r:.60}: expected printable text of 1 to {NAME_BYTES_MAX} bytes"
            )
        return self._definition.reference(str.__str__(name), CALL_TIMEOUT)

    def __repr__(self) -> str:
        return f"<Schedules of {self._definition.app.name}>"
