"""Access to an app for programs without an event loop: a thread runs the loop, and executes their calls."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, TypeVar, final

from quorate.app.running import Running
from quorate.errors import ConfigError

__all__ = ["SyncRunning"]

T = TypeVar("T")


@final
class SyncRunning:
    """The result of ``app.connect_sync(url)``; a context manager. :meth:`call` may be used from any thread."""

    def __init__(self, running: Running) -> None:
        self._running = running
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def call(self, call: Coroutine[Any, Any, T]) -> T:
        """Execute a call of a component and return its result: ``running.call(Cart.at("anna").add(item))``."""
        if self._loop is None:
            call.close()
            raise ConfigError(
                "the app is not connected: call components inside `with app.connect_sync(...) as running`"
            )
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        except BaseException:  # Ctrl-C ends the call too
            future.cancel()
            raise

    def __enter__(self) -> SyncRunning:
        loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=loop.run_forever, name="quorate.app", daemon=True)
        self._thread.start()
        self._loop = loop
        try:
            self.call(self._running.__aenter__())
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            self.call(self._running.__aexit__(None, None, None))
        finally:
            self._end()

    def _end(self) -> None:
        loop, self._loop = self._loop, None
        if loop is not None and self._thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join()
            loop.close()
