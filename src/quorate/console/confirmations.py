"""The actions that were offered to the operator. Each runs as it was shown, and at most once.

::

    asking ──> running ──> done
                  └──────> failed

A browser repeats a request after a double click, a reload or Back. A repetition only gets the first one's outcome.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import secrets
import time
from collections.abc import Callable
from typing import Final, Literal, final

from quorate.console.actions import Action
from quorate.errors import Indeterminate, InvalidArgument, QuorateError

__all__ = ["UNKNOWN", "Confirmation", "Confirmations"]

KEPT_MAX: Final = 64
"""How many confirmations are kept in memory. A new one replaces the oldest that is not running."""
NOTICE_SECONDS: Final = 8.0
"""How long a page says that an action is done, from the first time that it says so."""
UNKNOWN: Final = "this confirmation is too old, so this request has changed nothing: open the action again"

_log = logging.getLogger("quorate.console")


@final
class Confirmation:
    """One action. ``origin`` is the page to which the operator returns if it does not run."""

    def __init__(self, action: Action, app: str | None, origin: str) -> None:
        self.id: Final = secrets.token_hex(8)
        self.action: Final = action
        self.app: Final = app
        self.origin: Final = origin
        self.state: Literal["asking", "running", "done", "failed"] = "asking"
        self.error: QuorateError | None = None
        self.ended_at = 0.0
        self._task: asyncio.Task[None] | None = None
        self._announced_at = math.inf

    async def confirm(self, on_end: Callable[[], None]) -> None:
        """Begin the action unless it has begun, and wait for its end. It goes on if the browser stops waiting."""
        if self._task is None:
            self.state, self._task = "running", asyncio.create_task(self._run(on_end))
        await asyncio.shield(self._task)

    async def _run(self, on_end: Callable[[], None]) -> None:
        title = self.action.title
        _log.warning("confirmed: %r", title)
        try:
            await self.action.run()
        except QuorateError as error:
            _log.warning("failed: %r: %r", title, str(error))
            self.state, self.error = "failed", error
        except Exception:
            _log.exception("failed: %r", title)
            self.state, self.error = "failed", Indeterminate("the console has failed: see its log")
        else:
            _log.warning("done: %r", title)
            self.state = "done"
        finally:
            self.ended_at = time.time()
            on_end()

    @property
    def is_news(self) -> bool:
        """Whether the action is done, and the time of its notice has not passed."""
        return self.state == "done" and time.monotonic() < self._announced_at + NOTICE_SECONDS

    async def announce(self) -> str | None:
        """Return the notice for a page, unless its time has passed, or the action's effect has been undone."""
        if not self.is_news:
            return None
        if self._announced_at == math.inf:
            self._announced_at = time.monotonic()
        elif self.action.is_in_effect is not None:
            is_in_effect = False
            with contextlib.suppress(QuorateError):
                is_in_effect = await self.action.is_in_effect()
            if not is_in_effect:
                self._announced_at = -math.inf
                return None
        return self.action.title

    async def aclose(self) -> None:
        """Stop waiting for the action. It may still take effect."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])


@final
class Confirmations:
    """The latest confirmations, by their ids."""

    def __init__(self) -> None:
        self._confirmations: dict[str, Confirmation] = {}

    def get(self, id: str) -> Confirmation | None:
        """Return a confirmation, or None if a newer one has replaced it."""
        return self._confirmations.get(id)

    def add(self, confirmation: Confirmation) -> None:
        """Keep a confirmation. Raises InvalidArgument if there is no room."""
        if len(self._confirmations) >= KEPT_MAX:
            oldest = next((old for old in self._confirmations.values() if old.state != "running"), None)
            if oldest is None:
                raise InvalidArgument(f"{KEPT_MAX} actions are under way: wait for one of them")
            del self._confirmations[oldest.id]
        self._confirmations[confirmation.id] = confirmation

    async def aclose(self) -> None:
        """Stop waiting for all actions."""
        await asyncio.gather(*(confirmation.aclose() for confirmation in self._confirmations.values()))
