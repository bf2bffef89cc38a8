"""The row of this worker's own process. Other workers wait for its attempts while it exists; see ``absences.py``."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any, Final, final

import msgspec

from quorate.aio import Client
from quorate.api import op
from quorate.app.core.records.processes import WorkerProcess
from quorate.app.placement.table import PROCESSES
from quorate.app.stores.reserve import commit_with_reserve
from quorate.errors import QuorateError

__all__ = ["OwnProcess"]

DELETE_SECONDS: Final = 1.0

_log = logging.getLogger("quorate.app")


@final
class OwnProcess:
    """Writes the process's row as part of each transaction with which the worker joins.

    ``on_given_away`` is called when the row is deleted, and must interrupt all attempts.
    """

    def __init__(self, client: Client, process: WorkerProcess, on_given_away: Callable[[], None]) -> None:
        self.is_stored = False
        """Whether this process has stored its row, and has not learned that the row is gone."""
        self._may_be_stored = False
        self._client = client
        self._process = process
        self._key = PROCESSES + process.id
        self._on_given_away = on_given_away

    def conditions(self) -> list[op.Condition]:
        """Return the conditions for joining. If the transaction fails, call :meth:`interrupt_if_deleted`."""
        return [op.exists(self._key)] if self.is_stored else []

    def write(self, worker: str) -> op.Operation[Any]:
        """Return the operation that writes the row. The row's new revision makes every pending deletion fail."""
        self._process = msgspec.structs.replace(self._process, worker=worker)
        self._may_be_stored = True
        return op.put(self._key, msgspec.json.encode(self._process))

    async def interrupt_if_deleted(self) -> bool:
        """If the row is gone, interrupt all attempts and return True. The process then joins as a new one would."""
        if is_gone := self.is_stored and await self._client.get(self._key) is None:
            _log.warning(
                "the worker %s was away for too long, so others repeat the tasks and steps that it was running",
                self._process.worker,
            )
            self.is_stored = False
            self._on_given_away()
        return is_gone

    async def delete(self) -> None:
        """Delete the row, so that other workers do not wait for this process. If that fails, they delete it later."""
        if self._may_be_stored:
            self.is_stored = self._may_be_stored = False
            self._on_given_away()
            with contextlib.suppress(QuorateError):
                await commit_with_reserve(self._client.transaction().then(op.delete(self._key)), timeout=DELETE_SECONDS)
