"""Checks a worker's databases before it joins. A check that an outage prevents is repeated in the background."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Final, final

from quorate.app.database import tables
from quorate.app.database.drivers import pool_of
from quorate.app.database.pairing import Pairing
from quorate.app.database.relay import Databases
from quorate.app.delivery.row_starts import RELAY_PREFIX
from quorate.app.model.retry import backoff
from quorate.app.worker.components import WorkerComponents
from quorate.app.worker.setup import WorkerSetup
from quorate.errors import ConfigError, QuorateError

__all__ = ["DatabaseChecks"]

RELAY_SECONDS: Final = 3.0
"""How long a relay may take to answer before it counts as gone."""
RETRY_SECONDS: Final = (0.5, 5.0)
DJANGO_ALIAS: Final = "default"


@final
class DatabaseChecks:
    """The checks of one worker. A test's app is not paired, because it has new state each time."""

    def __init__(
        self, setup: WorkerSetup, components: WorkerComponents, databases: Databases | None, *, is_test: bool
    ) -> None:
        self._setup, self._components, self._is_test = setup, components, is_test
        self._undecided = {} if databases is None else dict.fromkeys(databases.pools, databases)
        self._refusal: ConfigError | None = None
        if setup.app._is_django and not (is_test or self._undecided):
            self._add_project_database()

    def _add_project_database(self) -> None:
        """Check the database of a Django project too, which an app may use through the ORM without declaring it."""
        setup, components = self._setup, self._components
        with contextlib.suppress(ConfigError):  # it is of an unsupported kind
            pools = {DJANGO_ALIAS: pool_of(DJANGO_ALIAS, DJANGO_ALIAS)}
            databases = Databases(setup.app.name, pools, {}, components.host, setup.watcher.table, components.outbox)
            setup.stack.push_async_callback(databases.close)
            self._undecided[DJANGO_ALIAS] = databases

    async def run(self) -> None:
        """Check the databases that have not passed yet. Raises ConfigError."""
        for name, databases in list(self._undecided.items()):
            try:
                if await self._check(name, databases):
                    del self._undecided[name]
            finally:
                databases.release(name)

    async def _check(self, name: str, databases: Databases) -> bool:
        setup, pool, run = self._setup, databases.pools[name], functools.partial(databases.run, name)
        try:
            if name in setup.app.databases and pool.dialect == "postgresql":
                await run(tables.refuse_public_rights(pool.dialect, name))
        except ConfigError:
            raise
        except Exception:  # each driver has its own exception classes
            return self._is_test  # the relay checks the rights too, before it reads a row
        ask_relay = functools.partial(self._ask_relay, name)
        return self._is_test or await Pairing(setup.client, setup.app.name, name, pool, run, ask_relay).check()

    async def _ask_relay(self, name: str) -> str | None:
        setup = self._setup
        relay = setup.definitions.get(RELAY_PREFIX + name)
        if relay is None or setup.watcher.table.claim(relay.name, 0) is None:
            return None
        try:
            reference = setup.caller.reference(relay, b"", 0, RELAY_SECONDS)
            return str(await setup.caller.call(reference, relay.methods["place"], (), {}))
        except QuorateError:
            return None

    def repeat_undecided(self, stop_serving: Callable[[], None]) -> None:
        """Repeat the remaining checks until they pass. If one fails, call ``stop_serving``."""
        attempts = 0

        async def repeat() -> float:
            nonlocal attempts
            attempts += 1
            try:
                await self.run()
                self._refusal = None
            except ConfigError as error:
                self._refusal = error
                stop_serving()
            except QuorateError:
                pass
            return backoff(attempts, *RETRY_SECONDS) if self._undecided else math.inf

        if self._undecided:
            self._setup.cancel_at_stop(self._components.tasks.repeat(repeat, after=RETRY_SECONDS[0]))

    def raise_refusal(self) -> None:
        """Raise the ConfigError of a repeated check, which keeps the worker from joining again."""
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)
