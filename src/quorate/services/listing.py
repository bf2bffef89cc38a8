"""Where a registered instance is written: by default to a key that belongs to a session."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol, final

from quorate.errors import QuorateError, SessionLost
from quorate.mapping.scripts import Script
from quorate.services.instance import Instance, encoded, prefix_of

if TYPE_CHECKING:
    from quorate.api.client import Client

__all__ = ["KeyListing", "Listing"]

CLOSE_SECONDS: Final = 0.5


class Listing(Protocol):
    """The record of one instance that other processes see."""

    def check(self, instance: Instance) -> None:
        """Raise InvalidArgument if the instance cannot be written here."""

    def due_at(self) -> float:
        """Return when the record has to be written again even without a change, by `time.monotonic`."""

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Script[None]:
        """Write the record. ``on_lost`` may be called in any thread if it becomes due early."""

    def remove(self, timeout: float | None) -> Script[None]:
        """Remove the record, if it may have been written."""

    def abandon(self) -> None:
        """Remove the record of a client that is being closed."""


@final
class KeyListing:
    """A key of a session. See :class:`Listing`."""

    def __init__(self, client: Any, instance: Instance, ttl: float) -> None:
        self._client: Client = client
        self._ttl = ttl
        self._key = f"{prefix_of(instance.service)}{instance}/{os.urandom(8).hex()}"
        self._session: Any = None  # quorate.Session
        self._is_lost = False
        self._is_written = False  # in this session

    def check(self, instance: Instance) -> None:
        """A key can hold any instance."""

    def due_at(self) -> float:
        return math.inf if self._is_written and not self._is_lost and self._session.alive else 0.0

    def write(self, instance: Instance, on_lost: Callable[[], None], timeout: float | None) -> Script[None]:
        def lost() -> None:
            self._is_lost = True
            on_lost()

        try:
            if self._session is None or self._is_lost:
                with contextlib.suppress(QuorateError):  # the cluster may have forgotten it, or not yet
                    yield from self.remove(CLOSE_SECONDS)
                self._session, self._is_lost, self._is_written = None, False, False
                label = f"service {instance.service} at {instance}"[:200]
                self._session = yield self._client.session(self._ttl, label=label, timeout=timeout)
                self._session.on_lost(lost)
            yield self._client.put(self._key, encoded(instance), session=self._session, timeout=timeout)
            self._is_written = True
        except SessionLost:
            self._is_lost = True
            raise

    def remove(self, timeout: float | None) -> Script[None]:
        if (session := self._session) is not None:
            yield session.close(timeout=timeout)

    def abandon(self) -> None:
        """The client ends its sessions itself."""
