"""Replays a stored run against the present code of its workflow, to check a deployment before it happens."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorate._process.system import expand_home
from quorate.app import Workflow
from quorate.app.core.records.runs import INPUT, VERSION
from quorate.app.tasks.task import Task, workflow_of
from quorate.app.workflows.journal.records import Journal
from quorate.app.workflows.operations.checking import Checker, offline_runtime
from quorate.errors import ConfigError, InvalidArgument

__all__ = ["replay"]


async def replay(
    workflow: type[Workflow[Any, Any]] | Task[Any, Any],
    journal: bytes | str | os.PathLike[str],
    *,
    provide: Mapping[str, object] | None = None,
) -> None:
    """Raise AssertionError, with the reason and the line, if this code would leave a stored run stuck.

    ``journal`` comes from ``rig.journal(run)`` or from ``quorate app runs journal``: its JSON as text or as bytes in
    any Unicode encoding, or the path of a file with it. No step runs, and the app need not be running. ``provide`` has
    the resources that ``run`` itself reads, by name.

    Raises InvalidArgument if the journal cannot be read or belongs to another workflow, and ConfigError if
    ``workflow`` is not part of an app.
    """
    definition = vars(workflow_of(workflow)).get("__quorate__")
    if definition is None:
        raise ConfigError(f"{workflow_of(workflow).__name__} does not belong to an app: decorate it with @app.workflow")
    stored = Journal.from_json(_text_of(journal))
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


def _text_of(journal: bytes | str | os.PathLike[str]) -> str:
    """Return the JSON of a journal. PowerShell's ``>`` writes UTF-16, and some editors add a byte order mark."""
    if isinstance(journal, str) and (text := journal.lstrip("\ufeff")).lstrip().startswith(("{", "[")):
        return text
    try:
        is_path = isinstance(journal, (str, os.PathLike))
        data = Path(expand_home(journal)).read_bytes() if is_path else bytes(memoryview(journal))  # type: ignore[arg-type]
        return data.decode(json.detect_encoding(data))
    except (OSError, TypeError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise InvalidArgument(
            f"invalid journal {journal!r:.80}: {reason}; pass the JSON of one run, or the path of its file"
        ) from None
