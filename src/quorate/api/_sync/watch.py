"""Classes for threads. Generated from api/watch.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import math
from functools import partial
from types import TracebackType
from typing import final

from quorate.api.core import Core
from quorate.api.watch import POLL_SECONDS, Event, WatchedHistory
from quorate.client.keys import Key
from quorate.recipes.context import ThreadRunner, ThreadWatchRunner
from quorate.recipes.endless import watch_limit, within

__all__ = ["Watch"]


@final
class Watch:
    """An iterator over the changes of a key, or of all keys with a prefix. It yields each change once and in order.

    To continue later, in this process or another, call ``client.watch(key, revision=watch.revision)``. That raises
    Compacted if the cluster no longer has these changes: read the keys again, and watch from the ``revision`` of that
    read.

    Only one thread at a time may iterate. :meth:`close` from any thread ends the iteration. Made by
    :meth:`Client.watch`.
    """

    def __init__(
        self, core: Core, runner: ThreadRunner, key: Key, prefix: bool, revision: int | None, timeout: float | None
    ) -> None:
        self._history = WatchedHistory(core, key, prefix, revision)
        self._runner = ThreadWatchRunner(runner, self._history.begin(core.seconds(timeout)))
        self._runner.while_starting(partial(core.starts.add, *self._history.keys))

    @property
    def revision(self) -> int:
        """The revision up to which all changes have been returned."""
        return self._history.returned

    def next(self, timeout: float = math.inf) -> Event | None:
        """Return the next change, or None if there is none within ``timeout`` seconds or the watch is closed.

        The cluster has to answer within that time, so it gets at least 10 ms.
        """
        limit = watch_limit(timeout)
        self._runner.begun()
        if not self._history.events:
            self._runner.run(within(limit, self._history.fetch))
        return self._history.take() if self._history.events and not self._runner.closed else None

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Event:
        while not self._runner.closed:
            if self._history.events:
                return self._history.take()
            event = self.next(POLL_SECONDS)
            if event is not None:
                return event
        raise StopIteration

    def close(self) -> None:
        """End the watch. An iteration ends. A second call does nothing."""
        self._runner.close()
        self._history.close()

    def __enter__(self) -> Watch:
        self._runner.begun()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<Watch {self._history}{', closed' if self._runner.closed else ''}>"
