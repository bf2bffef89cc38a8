"""The `Engine` of workflows stays inside `app/workflows`. The start of a worker gives other parts what they use."""

from __future__ import annotations

import re
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src" / "quorate"
START_OF_A_WORKER = {"app/running.py", "app/worker/runs.py"}
MAKERS_OF_ATTEMPTS = {"app/tasks/engine.py", "app/tasks/execution/executor.py"}
"""Tasks share the attempt of a step, which needs the engine."""


def find_outside_workflows(pattern: str, folder: Path) -> set[str]:
    """Return the source files of a folder that match a pattern."""
    return {
        str(path.relative_to(SOURCE))
        for path in folder.rglob("*.p*")
        if path.suffix in (".py", ".pyi", ".pyx", ".pxi", ".pxd") and SOURCE / "app/workflows" not in path.parents
        if re.search(pattern, path.read_text(encoding="utf-8"))
    }


def test_only_the_start_of_a_worker_imports_the_engine() -> None:
    pattern = r"workflows(\.attempts\.engine\b|[\w.]* c?import (\([^)]*|.*)\b[Ee]ngine\b)"
    assert find_outside_workflows(pattern, SOURCE) == START_OF_A_WORKER | MAKERS_OF_ATTEMPTS


def test_no_other_part_of_an_app_reaches_the_engine_through_an_attribute() -> None:
    users = find_outside_workflows(r"\.engine\b(?<!quorate\.engine)(?<!tasks\.engine)", SOURCE / "app")
    assert users == START_OF_A_WORKER | MAKERS_OF_ATTEMPTS
