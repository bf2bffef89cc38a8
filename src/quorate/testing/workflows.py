"""Replays a stored run against the present code of its workflow, to check a deployment before it happens."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from quorate.app import Workflow
from quorate.app.workflows.checking import Checker, offline_runtime
from quorate.app.workflows.journal import INPUT, VERSION, Journal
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
    program = definition.cls.__quorate_program__
    fault = await Checker(program, offline_runtime(program.extensions), provide or {}).find_fault(stored)
    if fault is not None:
        raise AssertionError(
            f"{program.name} {stored.id!r} would be stuck at {fault.line}: {fault.reason}"
        ) from fault.error
