"""Stores a registered instance, by default in a key that belongs to a session."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable
from typing import Final, Protocol, final

from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.client.keys import key_of
from quorate.errors import QuorateError, SessionLost
from quorate.recipes.context import RecipeContext
from quorate.recipes.names import transact
from quorate.recipes.undo import abandon_session
from quorate.services.instance import Instance, encoded, prefix_of
from quorate.store import commands

__all__ = ["KeyListing", "Listing"]

CLOSE_SECONDS: Final = 0.5


class Listing(Protocol):
    """The record of one instance that other processes see."""

    def validate(self, instance: Instance) -> None:
        """Raise InvalidArgument if the instance cannot be written here."""

    def due_at(self) -> float:
        """Return when the record has to be written again even without a change, by `time.monotonic`."""

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Flow[None]:
        """Write the record. ``on_lost`` is called, in any thread, if it has to be written again early."""

    def remove(self, timeout: float | None) -> Flow[None]:
        """Remove the record, if it may have been written."""

    def abandon(self) -> None:
        """Remove the record outside of a flow: the client is being closed, or the caller was interrupted."""


@final
class KeyListing:
    """A key of a session. See :class:`Listing`."""

    def __init__(self, context: RecipeContext, instance: Instance, ttl: float) -> None:
        self._context = context
        self._ttl = ttl
        self._key = key_of(f"{prefix_of(instance.service)}{instance}/{os.urandom(8).hex()}", context.prefix)
        self._session: ClientSession | None = None
        self._is_lost = False
        self._is_written = False  # in this session

    def validate(self, instance: Instance) -> None:
        """A key can hold any instance."""

    def due_at(self) -> float:
        is_alive = self._session is not None and not self._is_lost and self._session.held()
        return math.inf if self._is_written and is_alive else 0.0

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Flow[None]:
        def on_session_event(event: str) -> None:
            if event == "lost" and session is self._session:
                self._is_lost = True
                on_lost()

        backend, seconds = self._context.backend, self._context.seconds(timeout)
        session = self._session
        try:
            if session is None or self._is_lost:
                with contextlib.suppress(QuorateError):  # the cluster may have ended the old session already
                    yield from self.remove(CLOSE_SECONDS)
                self._session, self._is_lost, self._is_written = None, False, False
                label = f"service {instance.service} at {instance}"[:200]
                session = self._session = yield from backend.open_session(self._ttl, label, seconds)
                backend.on_session_event(session, on_session_event)
            put = commands.do_put(self._key, encoded(instance), owned=True)
            yield from transact(self._context, [], [put], seconds, session)
            self._is_written = True
        except SessionLost:
            self._is_lost = True
            raise

    def remove(self, timeout: float | None) -> Flow[None]:
        if (session := self._session) is not None:
            yield from self._context.backend.close_session(session, self._context.seconds(timeout))

    def abandon(self) -> None:
        if self._session is not None:
            abandon_session(self._session)
