"""Gathers the commands of one replica into entries of the log, and keeps their futures until they are applied.

One entry is written at a time, which keeps the commands in order. Those that arrive meanwhile share the next one::

    queued ──> sent ──> both confirmed by the store and applied by the follower, in either order
       └─────────┴────> failed: refused, timed out, or the replica has ended

That an entry is applied does not prove that it is durable: PostgreSQL shows a commit whose wait for the standby was
canceled. Only the answer to the write proves it.
"""

from __future__ import annotations

import copy
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, final

from quorate.client.flow import Flow
from quorate.errors import (
    Indeterminate,
    LimitExceeded,
    NotHappened,
    Overloaded,
    QuorateError,
    RequestTimeout,
    StoreFull,
)
from quorate.recipes.names import new_token
from quorate.replicated import records
from quorate.replicated.hosts import Host
from quorate.replicated.machine import Failure
from quorate.replicated.storage import Storage

__all__ = ["Sender"]

BATCH_BYTES: Final = 64 << 10
"""The most bytes of commands that share an entry. A larger command gets an entry of its own."""
BATCH_SECONDS: Final = 0.05
"""The commands of an entry share a deadline, so they must have been submitted within this time."""
BATCHES_MAX: Final = 2048
"""The most entries of a replica that wait to be stored or applied."""


@dataclass(slots=True)
class _Batch:
    begun: float
    version: int  # that the object must have
    commands: list[bytes] = field(default_factory=list)
    futures: list[Any] = field(default_factory=list)
    size: int = 0
    is_confirmed: bool = False
    results: list[Any] | None = None  # once it is applied
    cancel_timer: Callable[[], None] | None = None


@final
class Sender:
    """``require(version)`` raises unless the object has that version. ``on_full()`` reports a full store."""

    def __init__(
        self, storage: Storage, host: Host, require: Callable[[int], Flow[None]], on_full: Callable[[], None]
    ) -> None:
        self._storage = storage
        self._host = host
        self._require = require
        self._on_full = on_full
        self._prefix = records.LOG + new_token()
        self._numbers = itertools.count()
        self._lock = threading.RLock()  # for the next two fields; a signal handler may enter again
        self._queued: deque[_Batch] = deque()
        self._flow: Flow[None] | None = None  # that sends the next batch
        self._sent: dict[bytes, _Batch] = {}  # by key; the thread that removes a batch settles its futures
        self._callers: set[int] = set()  # the threads that are inside submit()
        self._is_busy = False  # the last batch had several commands, so the next one probably gets more too

    @property
    def is_idle(self) -> bool:
        """Whether no command waits to be stored or applied."""
        return not self._queued and not self._sent

    def new_key(self) -> bytes:
        """Return a key that no other entry has."""
        return b"%s%x" % (self._prefix, next(self._numbers))

    def submit(self, command: bytes, version: int, at_once: bool) -> Any:
        """Queue a command, and return its future.

        ``version`` is 0, or one that the object is not known to have. ``at_once`` is for a caller that waits anyway.
        """
        future, thread = self._host.new_future(), threading.get_ident()
        if thread in self._callers:  # a signal handler, which cannot wait behind the call that it has interrupted
            key = self.new_key()
            batch = self._sent[key] = _Batch(time.monotonic(), version, [command], [future])
            self._host.send(self._send(key, batch), True)
            return future
        try:
            self._callers.add(thread)
            self._queue(command, version, future)
            if self._flow is None:
                self._start(at_once and not self._is_busy)
        finally:
            self._callers.discard(thread)
        return future

    def _queue(self, command: bytes, version: int, future: Any) -> None:
        now, size = time.monotonic(), len(command) + 4
        with self._lock:
            batch = self._queued[-1] if self._queued else None
            if (
                batch is None
                or batch.size + size > BATCH_BYTES
                or batch.version != version
                or now - batch.begun > BATCH_SECONDS
            ):
                if len(self._queued) + len(self._sent) >= BATCHES_MAX:
                    raise Overloaded(f"too many commands for {self._storage.name} are pending; wait for some of them")
                batch = _Batch(now, version)
                self._queued.append(batch)
            batch.size += size
            batch.commands += (command,)  # unlike append(), this lets no signal handler run before the next line
            batch.futures += (future,)

    def awaits(self, key: bytes) -> bool:
        """Return whether futures wait for an entry."""
        return key in self._sent

    def on_applied(self, key: bytes, results: list[Any]) -> None:
        """Pass the results of an entry to its futures, as soon as its write is confirmed."""
        if (batch := self._sent.get(key)) is not None:
            batch.results = results
            self._settle_if_complete(key, batch)

    def _settle_if_complete(self, key: bytes, batch: _Batch) -> None:
        # Two threads each set their field before they come here, so at least one of them sees both.
        if batch.is_confirmed and batch.results is not None and (futures := self.take(key)):
            self._host.settle(futures, batch.results)

    def take(self, key: bytes) -> list[Any]:
        """Return the futures that wait for an entry. The caller has to settle them."""
        batch = self._sent.pop(key, None)
        if batch is None:
            return []
        if batch.cancel_timer is not None:
            batch.cancel_timer()
        return batch.futures

    def fail(self, futures: list[Any], error: QuorateError) -> None:
        """Pass an error to futures. Each gets a copy, because an exception collects the tracebacks of its raises."""
        self._host.settle(futures, [Failure(copy.copy(error)) for _ in futures])

    def fail_all(self, unsent: QuorateError, sent: QuorateError) -> None:
        """End the wait of every command, except those that are applied and only await the answer to their write."""
        with self._lock:
            self._fail_batches(unsent, sent)

    def _fail_batches(self, unsent: QuorateError, sent: QuorateError) -> None:
        while self._queued:
            self.fail(self._queued.popleft().futures, unsent)
        for key, batch in dict(self._sent).items():
            if batch.results is None:
                self.fail(self.take(key), sent)

    def abandon_after_fork(self) -> None:
        """In a forked child, end the wait for the commands of the parent."""
        self._lock = threading.RLock()
        error = Indeterminate("this command was submitted before a fork, so only the parent process gets its outcome")
        for batch in self._sent.values():
            batch.results = None
        self.fail_all(error, error)

    def _start(self, at_once: bool) -> None:
        """Send the next batch, unless one is being sent."""
        flow = self._send_next()
        try:
            with self._lock:
                if self._flow is not None or not self._queued:
                    return
                self._flow = flow
            self._host.send(flow, at_once)
        except QuorateError as error:  # the client is closed, or belongs to the parent process
            self._flow = None
            self.fail_all(error, Indeterminate(f"the outcome of the command is unknown: {error}"))
        except BaseException:
            if self._flow is flow:  # Ctrl-C came before the flow could pass on its turn
                self._flow = None
            if at_once:
                self._start(False)
            raise

    def _send_next(self) -> Flow[None]:
        key = self.new_key()
        try:
            with self._lock:
                if not self._queued:
                    return
                batch = self._sent[key] = self._queued[0]  # its event may arrive before the write returns
                del self._queued[0]
            self._is_busy = len(batch.commands) > 1
            yield from self._send(key, batch)
        except BaseException:
            self.fail(self.take(key), Indeterminate("sending the command was interrupted; it may have been stored"))
            raise
        finally:
            self._flow = None
            if self._queued:
                self._start(False)

    def _send(self, key: bytes, batch: _Batch) -> Flow[None]:
        try:
            yield from self._store(key, batch)
        except LimitExceeded as error:
            self._handle_limit(batch, self.take(key), error)
        except QuorateError as error:
            self.fail(self.take(key), error)

    def _store(self, key: bytes, batch: _Batch) -> Flow[None]:
        deadline = batch.begun + BATCH_SECONDS + self._storage.timeout
        if batch.version:
            yield from self._require(batch.version)
        left = deadline - time.monotonic()
        if left <= 0:
            raise NotHappened("the command was not sent, because earlier commands used up its timeout; try again")
        yield from self._storage.append(key, records.encode_commands(batch.commands), left)
        batch.is_confirmed = True
        self._settle_if_complete(key, batch)
        if key in self._sent:
            try:
                batch.cancel_timer = self._host.at(deadline, lambda: self._expire(key))
            except QuorateError:  # the client was closed, but its error would say that nothing has happened
                self._expire(key)

    def _expire(self, key: bytes) -> None:
        error = RequestTimeout(
            f"the command is stored, but its result is unknown: the replica of {self._storage.name} is held up by a "
            "read(), is behind, or has loaded a snapshot that includes the command; do not repeat it"
        )
        self.fail(self.take(key), error)

    def _handle_limit(self, batch: _Batch, futures: list[Any], error: LimitExceeded) -> None:
        if not isinstance(error, StoreFull) and len(futures) > 1:  # the cluster may have a lower limit for values
            middle = len(futures) // 2
            with self._lock:
                for half in (slice(middle, None), slice(middle)):
                    part = _Batch(batch.begun, batch.version, batch.commands[half], futures[half], BATCH_BYTES)
                    self._queued.appendleft(part)
            return
        self.fail(futures, error)
        if isinstance(error, StoreFull):
            self._on_full()
