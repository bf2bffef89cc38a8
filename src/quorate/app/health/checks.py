"""A worker's periodic checks: ``health()`` of its keys, the address of another worker, and undeclared components."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, final

from quorate.app.model.component import Component
from quorate.app.placement.table import Table, Worker
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.standalone import run_standalone
from quorate.app.stats.problems import Problems, describe_error
from quorate.app.transport.peers import Peers
from quorate.errors import CallFailed, Unreachable

__all__ = ["KeyChecks", "ReachabilityProbe", "warn_undeclared"]

PAUSE_SECONDS: Final = 5.0
PROBE_SECONDS: Final = 1.0
HEALTH_SECONDS: Final = 5.0
UNDECLARED_LINES_MAX: Final = 3
BATCH_KEYS: Final = 100
BATCH_SECONDS: Final = 0.1
"""Checks run in batches, because a worker may have a hundred thousand active keys, whose calls take priority."""

_log = logging.getLogger("quorate.app")


@final
class KeyChecks:
    """Calls ``health()`` on each instance in this worker whose component defines that method."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._runtime = host.environment.runtime
        self._problems = host.environment.problems
        self._failing: dict[Activation, None] = {}

    def _activations_to_check(self) -> list[Activation]:
        host = self._host
        names = [name for name, definition in host.definitions.items() if definition.cls.health is not Component.health]
        slots = [owned for name in names for owned in host.owned_by_component[name].values()]
        return [activation for owned in slots for activation in owned.activations.values()]

    async def ask_all(self) -> dict[str, str]:
        """Return the error of each key whose ``health()`` raises now."""
        asked = [activation for activation in self._activations_to_check() if activation.is_open]
        errors = await asyncio.gather(*(self._run(one, one.component.health) for one in asked))
        return {repr(one): describe_error(error) for one, error in zip(asked, errors, strict=True) if error is not None}

    async def update_problems(self) -> float:
        """Show in ``quorate app status`` which keys raise in ``health()``. Return the seconds until the next check."""
        pending = list(self._failing | dict.fromkeys(self._activations_to_check()))
        while pending:
            await asyncio.gather(*map(self._check, pending[-BATCH_KEYS:]), asyncio.sleep(BATCH_SECONDS))
            del pending[-BATCH_KEYS:]
        return PAUSE_SECONDS

    async def _check(self, activation: Activation) -> None:
        component = activation.component  # the key may be deactivated before the check begins

        async def ask() -> None:
            try:
                await component.health()
            except Exception as error:
                if activation not in self._failing:
                    raise  # only the first failure is raised, so that its traceback is logged once
                self._problems.add(activation.owned, activation.key, "health", f"{type(error).__name__}: {error}")
            else:
                self._clear_problem(activation)

        if not activation.is_open:
            self._clear_problem(activation)
        elif error := await self._run(activation, ask):
            self._failing[activation] = None
            self._problems.add(activation.owned, activation.key, "health", error)

    async def _run(self, activation: Activation, check: Callable[[], Awaitable[None]]) -> CallFailed | None:
        return await run_standalone(self._runtime, None, f"{activation}: health()", check, HEALTH_SECONDS)

    def _clear_problem(self, activation: Activation) -> None:
        if activation in self._failing:
            del self._failing[activation]
            self._problems.remove(activation.owned, activation.key, "health")


@final
class ReachabilityProbe:
    """Finds workers that hold their slots although no caller can reach them.

    Each worker tries the address of the next one in the order of their names, so the work does not grow with their
    number. A single worker tries its own address.
    """

    def __init__(self, table: Table, peers: Peers, problems: Problems) -> None:
        self._table = table
        self._peers = peers
        self._problems = problems
        self._suspect: Worker | None = None

    async def probe(self, own_name: str) -> float:
        """Try to reach the next worker. Return the seconds until the next check."""
        is_encrypted = self._peers.encryption is not None
        workers = [worker for worker in self._table.workers.values() if worker.encrypted == is_encrypted]
        if neighbor := min(workers, key=lambda worker: (worker.name <= own_name, worker.name), default=None):
            try:
                await self._peers.probe(neighbor.name, neighbor.address)
            except Unreachable as error:
                if self._suspect == neighbor:  # one failure may be a worker that is just leaving
                    self._problems.set_unreachable(neighbor.name, str(error))
                self._suspect = neighbor
            else:
                self._suspect = None
                self._problems.set_unreachable(None)
        return PROBE_SECONDS


def warn_undeclared(app: str, table: Table, known: set[str]) -> float:
    """Warn about the stored components that no worker declares, and add them to ``known``.

    Return the seconds until the next check. In a rolling upgrade, the warning comes only after the last old worker has
    left.
    """
    workers = table.workers.values()
    unknown = table.declarations.keys() - known
    undeclared = sorted(name for name in unknown if not any(name in worker.offers for worker in workers))
    known.update(undeclared)
    for name in undeclared[:UNDECLARED_LINES_MAX]:
        _log.warning(
            "the app %s has a stored component %s that no worker declares, so its state and reminders are not "
            "used; if its class was renamed, declare it with name=%r; `quorate app remove %s %s` erases it",
            app, name, name, app, name,
        )  # fmt: skip
    if more := undeclared[UNDECLARED_LINES_MAX:]:
        _log.warning("no worker declares %d more of the stored components; see `quorate app status %s`", len(more), app)
    return PAUSE_SECONDS
