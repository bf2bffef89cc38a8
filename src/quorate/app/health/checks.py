"""A worker's periodic checks: ``health()`` of its keys, the address of another worker, and undeclared components."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, final

import msgspec

from quorate.app.health.status import describe_unreachable
from quorate.app.model.component import Component
from quorate.app.placement.table import Table, Worker
from quorate.app.placement.tunnels import TUNNELS, TunnelNote
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.standalone import run_standalone
from quorate.app.stats.problems import Problems, describe_error
from quorate.app.transport.peers import Peers
from quorate.errors import CallFailed, QuorateError, Unreachable

__all__ = ["KeyChecks", "ReachabilityProbe", "warn_undeclared"]

PAUSE_SECONDS: Final = 5.0
PROBE_SECONDS: Final = 1.0
REST_FACTOR: Final = 5
"""The pause after a probe that has reached a port is this many times as long."""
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
    number. A single worker tries its own address, unless it has the tunnel.
    """

    def __init__(
        self, watcher: TableWatcher, peers: Peers, problems: Problems,
        publish: Callable[[str, bytes | None], Awaitable[None]],
    ) -> None:  # fmt: skip
        self._watcher = watcher
        self._table = watcher.table
        self._peers = peers
        self._problems = problems
        self._publish = publish
        self._suspect: Worker | None = None
        self._suspected_at = 0.0
        self._has_logged = False
        self._published: dict[int, TunnelNote] = {}
        """The last published note, keyed by the session that owns the note's row."""
        self.wake: Final = asyncio.Event()
        """Set when another worker takes the place of the one that was reached."""
        self._reached: tuple[str, Worker] | None = None
        """During a rest: this worker's name, and its neighbor."""
        self._seen_changes = -1
        watcher.listen(self._follow_table)

    def _follow_table(self) -> None:
        if self._reached is not None and self._seen_changes != self._table.worker_changes:
            self._seen_changes, (own_name, neighbor) = self._table.worker_changes, self._reached
            if self._find_neighbor(own_name) is not neighbor:
                self.wake.set()

    def _find_neighbor(self, own_name: str) -> Worker | None:
        is_encrypted, workers = self._peers.encryption is not None, self._table.workers
        order = [(name <= own_name, name) for name, worker in workers.items() if worker.encrypted == is_encrypted]
        return workers[min(order)[1]] if order else None

    async def probe(self, own_name: str) -> float:
        """Try to reach the next worker. Return the seconds until the next check."""
        tunnel, tunneled, self._reached = self._peers.tunnel, "", None
        if neighbor := self._find_neighbor(own_name):
            is_needless = neighbor.name == own_name and tunnel is not None and not tunnel.obstacle
            try:
                if not is_needless and await self._peers.probe(neighbor.name, neighbor.route):
                    tunneled = neighbor.name
                    await self._peers.connect(neighbor.name, neighbor.route)  # later probes reuse this connection
            except Unreachable as error:
                await self._note_failure(own_name, neighbor, error)
            else:
                self._suspect, self._has_logged = None, False
                self._problems.set_unreachable(None)
                self._reached = None if tunneled else (own_name, neighbor)
        if tunnel is not None and (own := self._table.workers.get(own_name)) is not None:
            await self._publish_note(own.session, TunnelNote(tunneled, tunnel.obstacle or tunnel.persistent_error))
        return PROBE_SECONDS if self._reached is None else REST_FACTOR * PROBE_SECONDS

    async def _note_failure(self, own_name: str, neighbor: Worker, error: Unreachable) -> None:
        if self._suspect != neighbor:  # one failure may be a worker that is just leaving
            self._suspect, self._suspected_at = neighbor, time.monotonic()
            return
        if not await self._watcher.is_in_contact():  # then the tunnel is down too, and the neighbor may have left
            self._suspect = None
            return
        self._problems.set_unreachable(neighbor.name, str(error))
        has_outlived_lease = time.monotonic() > self._suspected_at + self._watcher.replacement_seconds
        if has_outlived_lease and neighbor.name != own_name and not (self._has_logged or self._watcher.outdated_by):
            self._has_logged = True
            _log.error("%s", describe_unreachable(own_name, neighbor.name))

    async def _publish_note(self, session: int, note: TunnelNote) -> None:
        if note != self._published.get(session, TunnelNote()):
            with contextlib.suppress(QuorateError):  # the next probe tries again
                await self._publish(TUNNELS, None if note == TunnelNote() else msgspec.json.encode(note))
                self._published = {session: note}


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
