"""Calls ``health()`` of the active keys, and finds stored components that no worker declares."""

from __future__ import annotations

import asyncio
import logging
from typing import Final, final

from quorate.app.model.component import Component
from quorate.app.placement.table import Table
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import Host
from quorate.app.runtime.standalone import run_standalone
from quorate.app.stats.problems import describe_error

__all__ = ["KeyChecks", "warn_undeclared"]

PAUSE_SECONDS: Final = 5.0
HEALTH_SECONDS: Final = 5.0
BATCH_KEYS: Final = 100
BATCH_SECONDS: Final = 0.1
"""Checks run in batches, because a worker may have a hundred thousand active keys, whose calls take priority."""

_log = logging.getLogger("quorate.app")


@final
class KeyChecks:
    """Asks the active keys of one worker whose components define ``health()``."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._runtime = host.environment.runtime
        self._problems = host.environment.problems
        self._failing: set[Activation] = set()

    def _active(self) -> list[Activation]:
        slots = [owned for owned in self._host.owned.values() if owned.definition.cls.health is not Component.health]
        return [activation for owned in slots for activation in owned.activations.values()]

    async def ask_all(self) -> dict[str, str]:
        """Return the error of each key whose ``health()`` raises now."""
        asked = [activation for activation in self._active() if activation.is_open]
        errors = await asyncio.gather(
            *(
                run_standalone(self._runtime, None, f"{one}: health()", one.component.health, HEALTH_SECONDS)
                for one in asked
            )
        )
        return {repr(one): describe_error(error) for one, error in zip(asked, errors, strict=True) if error is not None}

    async def update_problems(self) -> float:
        """Show in ``quorate app status`` which keys raise in ``health()``. Returns when to repeat that."""
        pending = list(self._failing.union(self._active()))
        while pending:
            await asyncio.gather(*map(self._check, pending[-BATCH_KEYS:]), asyncio.sleep(BATCH_SECONDS))
            del pending[-BATCH_KEYS:]
        return PAUSE_SECONDS

    async def _check(self, activation: Activation) -> None:
        async def ask() -> None:
            try:
                await activation.component.health()
            except Exception as error:
                if activation not in self._failing:
                    raise  # its traceback is logged once
                self._problems.add(activation.owned, activation.key, "health", f"{type(error).__name__}: {error}")
            else:
                self._forget(activation)

        if not activation.is_open:
            self._forget(activation)
        elif error := await run_standalone(self._runtime, None, f"{activation}: health()", ask, HEALTH_SECONDS):
            self._failing.add(activation)
            self._problems.add(activation.owned, activation.key, "health", error)

    def _forget(self, activation: Activation) -> None:
        if activation in self._failing:
            self._failing.remove(activation)
            self._problems.remove(activation.owned, activation.key, "health")


def warn_undeclared(app: str, table: Table, known: set[str]) -> float:
    """Warn about each stored component that no worker declares, and add it to ``known``. Returns when to repeat that.

    In a rolling upgrade this becomes true only when the last old worker has left.
    """
    for name in sorted(table.declarations.keys() - known):
        if not any(name in worker.offers for worker in table.workers.values()):
            known.add(name)
            _log.warning(
                "the app %s has a stored component %s that no worker declares, so its state and reminders are not "
                "used; if its class was renamed, declare it with name=%r",
                app, name, name,
            )  # fmt: skip
    return PAUSE_SECONDS
