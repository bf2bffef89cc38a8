"""Definitions for the tasks that only other workers declare, as during a deployment.

A stored message, such as the start by a schedule, needs no code of its task. The outbox passes its arguments on.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn, final

from quorate.app.core.records.slots import Declaration
from quorate.app.model.definition import Declarer, Definition
from quorate.app.model.extensions import Extensions
from quorate.app.model.methods import call
from quorate.app.placement.table import Table
from quorate.app.tasks.service.component import TaskRuns
from quorate.app.workflows.journal.records import StartOptions

__all__ = ["DefinitionsWithStandIns", "stand_in_definition"]


class _StandIn(TaskRuns):
    @call(idempotent=True)
    async def start_with(self, input: Any, options: StartOptions) -> None:
        raise AssertionError("a worker does not host a stand-in")


@functools.lru_cache(maxsize=256)
def stand_in_definition(task: str, declaration: Declaration) -> Definition:
    """Return the definition of a task that only other versions of the app declare."""

    def no_runtime() -> NoReturn:
        raise AssertionError("references to runs are made by their caller")

    declarer = Declarer("", Extensions(), no_runtime)
    return Definition(declarer, type(task, (_StandIn,), {}), declaration, is_internal=True)


@final
class DefinitionsWithStandIns(Mapping[str, Definition]):
    """A worker's own definitions. Looking up a task that only another worker hosts returns its stand-in."""

    def __init__(self, own: Mapping[str, Definition], table: Table) -> None:
        self._own = own
        self._table = table
        self._seen: dict[str, Declaration] = {}
        """The tasks that have had a stand-in. They keep it, because their workers may leave during a delivery."""

    def __getitem__(self, name: str) -> Definition:
        if name in self._own:
            return self._own[name]
        offers = (worker.offers.get(name) for worker in self._table.workers.values())
        if name in self._table.declarations and any(offer and offer.task for offer in offers):
            self._seen[name] = self._table.declarations[name]
        return stand_in_definition(name, self._seen[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._own)

    def __len__(self) -> int:
        return len(self._own)
