"""Decides which of a worker's claims wait for the pause that follows a failover of PostgreSQL.

A promoted standby may lack the claim of an owner that still runs. So it gives a session no new key until every lease
has run out. A *fenced* component needs no such pause, because it relies on its commits and not on its lease:

* A new claim has a higher epoch than any that the former primary has issued, or still issues.
* The new owner takes the slot in the store before it reads, and the store then refuses the former owner's commits.

The forgotten owner of a run may still be making an attempt. That is allowed only where attempts outlast sessions
anyway: unless ``frozen_seconds`` is 0. The worker's other rows grant nothing, so they never wait.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, Protocol, cast, final

from quorate.aio import Client, Session
from quorate.app.core.records.slots import CLAIMS
from quorate.app.placement.table import SECRET
from quorate.app.placement.watcher import TableWatcher
from quorate.app.stores.binding import postgres_of

if TYPE_CHECKING:
    from quorate.backends.client_session import ServiceSession
    from quorate.backends.postgres.session import PostgresSession

__all__ = ["FailoverPause"]


class _Definition(Protocol):
    @property
    def is_workflow(self) -> bool: ...
    @property
    def is_fenced(self) -> bool: ...


@final
class FailoverPause:
    """Applies the pause after a PostgreSQL failover to one worker. ``definitions`` may grow while the worker runs."""

    def __init__(
        self, client: Client, watcher: TableWatcher, definitions: Mapping[str, _Definition], *, may_skip: bool
    ) -> None:
        self._client = client
        self._watcher = watcher
        self._definitions = definitions
        self._is_postgres: Final = postgres_of(client) is not None
        self._claims_prefix: Final = client._core.prefix + CLAIMS.encode()
        self._skips_pause: Final = self._is_postgres and may_skip
        """Whether fenced components skip the pause."""

    def applies_to(self, component: str) -> bool:
        """Return whether the claims of a component have to wait during a pause. Any thread may call this."""
        definition = self._definitions.get(component)
        return not (self._skips_pause and definition is not None and definition.is_fenced)

    def is_paused(self, component: str) -> bool:
        """Return whether the claims of a component have to wait now."""
        return time.monotonic() < self._watcher.paused_until and self.applies_to(component)

    async def wait_to_join(self) -> None:
        """Wait for the end of the pause, unless this worker can serve runs meanwhile."""
        has_runs = any(definition.is_workflow for definition in self._definitions.values())
        while self._is_postgres and not (has_runs and self._skips_pause):
            await self._client.get(SECRET)  # the client notices a failover only during a request
            if time.monotonic() >= self._watcher.paused_until:
                return
            while (seconds := self._watcher.paused_until - time.monotonic()) > 0:
                await self._watcher.change(seconds)

    def exempt(self, session: Session) -> None:
        """Exempt the worker's new session from the pause, except for the claims that have to wait."""
        if self._is_postgres:
            executor = cast("ServiceSession", session._client_session).executor
            assert executor is not None, "the session has been opened"
            cast("PostgresSession", executor.transactions.session).reserve_only(self._is_reserved)

    def _is_reserved(self, key: bytes) -> bool:
        prefix = self._claims_prefix
        return key.startswith(prefix) and self.applies_to(key[len(prefix) :].partition(b"/")[0].decode())
