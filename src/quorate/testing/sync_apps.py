"""``run_app`` for tests that are not ``async``. The app's event loop runs in a thread, so the test may block."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import importlib
import threading
from collections.abc import AsyncIterator, Coroutine, Iterator
from typing import Any, Final, final

from quorate.app import App
from quorate.app.common.django_internals import is_in_test_case
from quorate.app.common.durations import Duration
from quorate.errors import ConfigError
from quorate.testing.apps import SETTLE_SECONDS, AppRig, run_app

__all__ = ["SyncRig", "run_app_sync"]


@final
class SyncRig:
    """An app under test, made by :func:`run_app_sync`.

    ``aio`` is the underlying :class:`AppRig`, whose methods inject faults: ``rig.call(rig.aio.crash(run))``.
    """

    def __init__(self, rig: AppRig, loop: asyncio.AbstractEventLoop) -> None:
        self.aio: Final = rig
        self._loop = loop

    def call[T](self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the app's loop, and return its result: ``rig.call(Checkout.at("o1").result())``.

        Raises whatever ``call`` raises. Raises ConfigError if it is used after the ``with run_app_sync()`` block, or
        from the app's own event loop.
        """
        if self._loop.is_closed() or asyncio._get_running_loop() is self._loop:
            call.close()
            raise ConfigError("rig.call() is for the test, inside `with run_app_sync(app)`: use `await` in the app")
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()  # stops the call if Ctrl-C or the test's time limit has ended the wait

    def iterate[T](self, values: AsyncIterator[T]) -> Iterator[T]:
        """Yield the ``values`` that an async test would read with ``async for``. Raises as :meth:`call` does."""

        async def advance() -> list[T]:
            async for value in values:
                return [value]
            return []

        while page := self.call(advance()):
            yield page[0]

    def settle(self, timeout: Duration = SETTLE_SECONDS) -> None:
        """Wait up to ``timeout`` until the app has settled; see :meth:`AppRig.settle`."""
        self.call(self.aio.settle(timeout))

    def advance(self, duration: Duration) -> None:
        """Move the test's clock forward by ``duration``; see :meth:`ManualClock.advance`."""
        self.call(self.aio.clock.advance(duration))


def _refuse_django_test_case(app: App) -> None:
    """Raise ConfigError if the app uses the database of a running Django ``TestCase``, which never commits."""
    if aliases := [alias for alias, database in app.databases.items() if database.own_pool]:
        for connection in importlib.import_module("django.db").connections.all(initialized_only=True):
            if connection.alias in aliases and is_in_test_case(connection):
                raise ConfigError(
                    f"a worker cannot see what this test writes to the database {connection.alias}, because it never "
                    "commits: use TransactionTestCase, or django_db(transaction=True) with pytest"
                )


@contextlib.contextmanager
def run_app_sync(app: App, **options: Any) -> Iterator[SyncRig]:
    """Run an ``app`` with empty state, in a test that is not ``async``: ``with run_app_sync(app) as rig``.

    Takes the same ``options`` and raises the same errors as :func:`run_app`. If the app uses a database of Django, it
    also raises ConfigError inside Django's ``TestCase``, because that class never commits.
    """
    _refuse_django_test_case(app)
    started: concurrent.futures.Future[SyncRig] = concurrent.futures.Future()
    leaving: concurrent.futures.Future[None] = concurrent.futures.Future()
    ended: concurrent.futures.Future[None] = concurrent.futures.Future()

    async def serve() -> None:
        async with run_app(app, **options) as rig:
            started.set_result(SyncRig(rig, asyncio.get_running_loop()))
            await asyncio.wrap_future(leaving)

    def run() -> None:
        try:
            asyncio.run(serve())
        except BaseException as error:
            (ended if started.done() else started).set_exception(error)

    thread = threading.Thread(target=run, name="quorate.testing", daemon=True)
    thread.start()
    try:
        yield started.result()
    finally:
        leaving.set_result(None)
        thread.join()
        if ended.done():
            ended.result()
