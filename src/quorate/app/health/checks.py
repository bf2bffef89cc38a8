"""A worker's background checks: ``health()`` of its components, and stored components that no worker declares."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Final

from quorate.app.model.component import Component
from quorate.app.placement.table import Table
from quorate.app.runtime.activation import Activation
from quorate.app.runtime.host import HEALTH_SECONDS, Host
from quorate.app.runtime.standalone import run_standalone

__all__ = ["watch_declarations", "watch_health"]

PAUSE_SECONDS: Final = 5.0
BATCH_KEYS: Final = 100
BATCH_SECONDS: Final = 0.1
"""Checks run in batches, because a worker may have a hundred thousand active keys, whose calls take priority."""

_log = logging.getLogger("quorate.app")


async def watch_health(host: Host) -> None:
    """Show in ``quorate app status`` which active keys raise in ``health()``. Never returns."""
    runtime, problems = host.environment.runtime, host.environment.problems
    failing: set[Activation] = set()

    async def ask(activation: Activation) -> None:
        try:
            await activation.component.health()
        except Exception as error:
            if activation not in failing:
                raise  # its traceback is logged once
            problems.add(activation.owned, activation.key, "health", f"{type(error).__name__}: {error}")
        else:
            forget(activation)

    async def check(activation: Activation) -> None:
        where = f"{activation}: health()"
        if not activation.is_open:
            forget(activation)
        elif error := await run_standalone(runtime, None, where, lambda: ask(activation), HEALTH_SECONDS):
            failing.add(activation)
            problems.add(activation.owned, activation.key, "health", error)

    def forget(activation: Activation) -> None:
        if activation in failing:
            failing.remove(activation)
            problems.remove(activation.owned, activation.key, "health")

    while True:
        await asyncio.sleep(PAUSE_SECONDS)
        slots = [owned for owned in host.owned.values() if owned.definition.cls.health is not Component.health]
        pending = list(failing.union(*(owned.activations.values() for owned in slots)))
        while pending:
            await asyncio.gather(*map(check, pending[-BATCH_KEYS:]), asyncio.sleep(BATCH_SECONDS))
            del pending[-BATCH_KEYS:]


async def watch_declarations(app: str, table: Table, own: Iterable[str]) -> None:
    """Warn once about each stored component that no worker declares. Never returns.

    In a rolling upgrade this becomes true only when the last old worker has left.
    """
    known = {"jobs", *own}
    while True:
        for name in sorted(table.declarations.keys() - known):
            if not any(name in worker.offers for worker in table.workers.values()):
                known.add(name)
                _log.warning(
                    "the app %s has a stored component %s that no worker declares, so its state and reminders are not "
                    "used; if its class was renamed, declare it with name=%r",
                    app, name, name,
                )  # fmt: skip
        await asyncio.sleep(PAUSE_SECONDS)
