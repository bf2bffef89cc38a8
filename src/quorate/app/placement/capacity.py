"""Checks that an app's claims fit into one session, if the service limits sessions; see `backends/ownership.py`.

Any worker may become the last one, so all slots that it may host have to fit. An app that already has too many slots
keeps running, as long as enough workers share the slots.

On ZooKeeper, a worker whose claims do not fit spreads them over extra sessions, called *companions*; see
`backends/zookeeper/companions.py`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, cast, final

from quorate.aio import Client, Session
from quorate.app.core.records.slots import CLAIMS, Declaration, claim_key
from quorate.app.placement.table import WORKERS, Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.backends.ownership import SessionBound
from quorate.errors import ConfigError, NoQuorum, RequestTimeout

if TYPE_CHECKING:
    from quorate.backends.client_session import ServiceSession
    from quorate.backends.zookeeper.session import ZooKeeperSession

__all__ = ["SessionCapacity"]

SPARE_KEYS: Final = 8
"""How many keys of a session are reserved for the worker's own rows, and for the slots of components added later."""
COMPANIONS_MAX: Final = 4
"""The maximum number of a worker's companion sessions. Each uses one of ZooKeeper's 60 connections per host."""
COMPANION_SHARE: Final = 3 / 4
"""The usable share of a companion's limit. The rest may stay empty, because a transaction cannot be split."""

_log = logging.getLogger("quorate.app")


@final
class SessionCapacity:
    """Checks a starting worker's claims against the session limit. All checks pass if the service has no limit."""

    def __init__(
        self, client: Client, watcher: TableWatcher, worker: Worker, declarations: Mapping[str, Declaration]
    ) -> None:
        service, prefix = getattr(client._core.backend, "service", None), client._core.prefix
        self._bound: Final[SessionBound | None] = getattr(service, "session_bound", None)
        self._client = client
        self._watcher = watcher
        self._sizes: dict[str, int] = {}  # the size of all claims of each component that the worker may host
        self._room = 0
        self._companion_count = 0
        if self._bound is None:
            return
        size_of, place = self._bound.size_of, worker.name or worker.node
        self._room = self._bound.limit - SPARE_KEYS * size_of(prefix + (WORKERS + place).encode())
        for name, declaration in declarations.items():
            if name in worker.offers and watcher.table.may_host(worker, worker.offers[name]):
                slots = (
                    {place: 1} if declaration.kind.startswith("daemon") else _count_slots_by_digits(declaration.slots)
                )
                self._sizes[name] = sum(
                    count * size_of(prefix + claim_key(name, slot).encode()) for slot, count in slots.items()
                )
        if client.capabilities.service == "zookeeper" and (size := sum(self._sizes.values())) > self._room:
            room_of_each = int(self._bound.limit * COMPANION_SHARE)
            self._companion_count = min(math.ceil(size / room_of_each), COMPANIONS_MAX)
            self._room = self._companion_count * room_of_each

    async def open_companions(self, session: Session) -> set[int]:
        """Give a new session the companions that it needs. Return the ids of the sessions that will own its claims."""
        if not self._companion_count:
            return {session.id}
        core, executor = self._client._core, cast("ServiceSession", session._client_session).executor
        assert executor is not None, "the session has been opened"
        companions = cast("ZooKeeperSession", executor.transactions.session).companions
        opening = companions.open(core.prefix + CLAIMS.encode(), self._companion_count, core.seconds(None))
        try:
            await self._client._runner.run(opening)
        except RequestTimeout:
            raise NoQuorum(
                f"the slots of this app need {self._companion_count} more sessions, which ZooKeeper has not opened in "
                "time; check that it has a leader, and that maxClientCnxns allows this host more connections"
            ) from None
        return {connection.id for connection in companions.connections}

    def check_new_components(self) -> None:
        """Raise ConfigError if this worker would make the app too large.

        Call this before the components are declared. Afterwards, only a migration changes their number of slots.
        """
        declared = sum(size for name, size in self._sizes.items() if name in self._watcher.table.declarations)
        if declared <= self._room < sum(self._sizes.values()):
            raise ConfigError(self._explain())

    async def wait_for_workers(self, worker: Worker, seconds: float) -> None:
        """Wait until this worker's share of the slots fits. Raises ConfigError if too few workers join in time."""
        if sum(self._sizes.values()) <= self._room:
            return
        deadline = time.monotonic() + seconds
        while self._share_of(worker) > self._room:
            if (left := deadline - time.monotonic()) <= 0:
                raise ConfigError(f"{self._explain()}. Until then, start several workers within {seconds:g} s")
            await self._watcher.change(left)
        _log.warning("some slots will have no owner if too few workers remain, because %s", self._explain())

    def _share_of(self, worker: Worker) -> float:
        share = 0.0
        for name, size in self._sizes.items():
            weights = {candidate.name: candidate.weight for candidate in self._watcher.table.candidates(name)}
            if weights.get(worker.name):
                share += size * worker.weight / sum(weights.values())
        return share

    def _explain(self) -> str:
        assert self._bound is not None, "the app exceeds a bound"
        return (
            f"the app has too many slots for one worker: they need {sum(self._sizes.values()):,} {self._bound.unit}, "
            f"and it has room for {self._room:,}: {self._bound.describe()}. "
            "Give components and workflows fewer slots; for those that have run before, also stop "
            f"the app and run `quorate app migrate APP --slots NAME=8`. Or {self._bound.how_to_raise}"
        )


def _count_slots_by_digits(slots: int) -> dict[int, int]:
    """Group slots by their number of digits, which decides a claim's size. Map each group's first slot to its count.

    >>> _count_slots_by_digits(256)
    {0: 10, 10: 90, 100: 156}
    """
    firsts = [0, *(10**digits for digits in range(1, len(str(slots - 1))))]
    return {first: end - first for first, end in zip(firsts, [*firsts[1:], slots], strict=True)}
