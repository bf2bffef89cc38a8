"""Replays a stored run against the present code of its workflow, to check a deployment before it happens."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from quorate.app import Workflow
from quorate.app.calling.reference import Reference, reference_class
from quorate.app.model.clock import Clock
from quorate.app.model.context import Runtime
from quorate.app.model.definition import Definition
from quorate.app.workflows.journal import INPUT, VERSION, Journal
from quorate.app.workflows.replay import Replay, runtime_for_runs
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["replay"]


async def replay(
    workflow: type[Workflow[Any, Any]], journal: bytes | str, *, provide: Mapping[str, object] | None = None
) -> None:
    """Raise AssertionError, with the reason and the line, if this code would leave a stored run stuck.

    ``journal`` comes from ``rig.journal(run)`` or from ``quorate app runs``. No step runs, and the app need not be
    running. ``provide`` has the resources that ``run`` itself reads, by name.
    """
    definition = vars(workflow).get("__quorate__")
    if definition is None:
        raise ConfigError(f"{workflow.__name__} does not belong to an app: decorate it with @app.workflow")
    stored = Journal.from_json(journal)
    if stored.workflow != definition.name or stored.record.version > VERSION or INPUT not in stored.entries:
        raise InvalidArgument(
            f"the journal is of {stored.workflow} in version {stored.record.version}: pass a whole one of "
            f"{definition.name} in version {VERSION}"
        )
    program, unused = definition.cls.__quorate_program__, Any
    runtime = Runtime(program.extensions, asyncio.get_running_loop(), unused, Clock(), _reference, unused)  # type: ignore[arg-type]
    run = Replay(program, stored.id, stored.record, runtime_for_runs(runtime), provide or {})
    for _ in run.replay(stored.entries[INPUT], stored.entries):
        pass
    unloading = run.unload()
    if (fault := run.fault or unloading) is not None:
        raise AssertionError(
            f"{program.name} {stored.id!r} would be stuck at {fault.line}: {fault.reason}"
        ) from fault.error


def _reference(definition: Definition, *arguments: Any) -> Reference:
    return reference_class(definition)(definition, None, *arguments)
