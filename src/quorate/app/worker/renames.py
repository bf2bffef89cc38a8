"""Keeps a worker from starting if the class of a component seems to have been renamed.

State is stored under the name of the class, so all keys of the renamed class would begin empty.
"""

from __future__ import annotations

from typing import Final

from quorate.app.model.definition import Definition
from quorate.app.placement.table import Table
from quorate.app.schedules.records import SCHEDULES
from quorate.app.stores.binding import Binding
from quorate.app.tasks.programs import read_workflows_and_tasks
from quorate.app.worker.setup import WorkerSetup
from quorate.errors import ConfigError

__all__ = ["refuse_renamed_classes"]

_OWN_COMPONENTS: Final = ("jobs", SCHEDULES)
"""Quorate's other components have a colon in their names."""


async def refuse_renamed_classes(setup: WorkerSetup, binding: Binding) -> None:
    """Raise ConfigError if a class is new to the app, and a component with stored keys is missing from this program."""
    table, definitions = setup.watcher.table, setup.definitions
    new = [one for name, one in definitions.items() if name not in table.declarations and one.may_be_renamed]
    missing = [
        name for name in sorted(table.declarations.keys() - definitions.keys())
        if name not in _OWN_COMPONENTS and ":" not in name
    ]  # fmt: skip
    if not (new and missing):
        return
    workflows = (await read_workflows_and_tasks(setup.client, table)).entries
    for name in (name for name in missing if name not in workflows):
        successor = next((definition for definition in new if _may_succeed(definition, name, table)), None)
        if successor is not None and await binding.store.keys(name, b"", 1):
            raise ConfigError(
                f"the class {successor.name} is new, and the app has stored state of {name}, which this program lacks. "
                f"If you have renamed the class, keep that state by declaring it with name={name!r}. If not, declare "
                f"it with name={successor.name!r}, or erase the state with `quorate app remove {setup.app.name} {name}`"
            )


def _may_succeed(definition: Definition, name: str, table: Table) -> bool:
    """Return whether a class may be the component ``name``.

    A running worker that declares that component has either the earlier code or another program of the app. Its methods
    tell which.
    """
    if table.declarations[name].kind != definition.declaration.kind:
        return False
    methods = [set(offer.methods) for component, offer in table.offers() if component == name]
    return not methods or any(2 * len(one.intersection(definition.methods)) > len(one) for one in methods)
