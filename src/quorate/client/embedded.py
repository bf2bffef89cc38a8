"""The backend over a node in this process. Reads use the node's copy of the store, everything else its loop."""

from __future__ import annotations

import contextlib
import math
import time
from typing import Any, Final, final

from quorate._process.fork_delay import lazy_import
from quorate.client._requests import BaseEmbeddedBackend
from quorate.client.backend import ClientSession, Events, Rows
from quorate.client.flow import Flow, Pause
from quorate.client.native import RETRY_SECONDS, NativeBackend
from quorate.client.rollback import HistoryMark, log_rollback
from quorate.engine._engine import PendingReply
from quorate.engine.messages import Kind
from quorate.errors import Indeterminate, NoQuorum, NotLeader, Overloaded, Rejected, RequestTimeout
from quorate.node.cluster.split_brain_evidence import foundings_differ
from quorate.node.node import NativeNode
from quorate.store import KeyValue, Reader
from quorate.store.views import Acquisition, Permit, SessionView

__all__ = ["EmbeddedBackend"]

VERIFY_SECONDS: Final = 5.0
"""The timeout of one attempt to verify the revision after a restart of the node."""


@final
class EmbeddedBackend(BaseEmbeddedBackend, NativeBackend):
    """A :class:`~quorate.client.backend.Backend` over one of the cluster's nodes, which runs in this process."""

    def __init__(self, node: NativeNode, *, owns: bool = False, label: str = "") -> None:
        super().__init__(label)
        self.node: Final = node
        self._owns = owns
        self._reader: Reader | None = None  # that of the last read; a restarted node has another one
        self._heard: Any = None  # the run of the node whose events reach the callbacks
        self._asked: dict[object, PendingReply] = {}  # long polls, above all
        self._unverified = 0  # the revision before the node's restart, until a barrier was compared with it
        self._founding = (b"", 0)  # the id and the fingerprint of the cluster that had this revision
        self._rollbacks = 0
        if node._run is not None:
            node._run.keep_confirmed()

    def _engine(self) -> Any:
        run = self.node._running()
        if not run.alive:
            run.barrier(0.0).wait()  # raises: the node has stopped, or belongs to the parent process
        if run is not self._heard:
            self._follow_restart(run)
        return run

    # Restarts of the node, which end all sessions. It may return with an older copy of its directory, or with none.

    def _follow_restart(self, run: Any) -> None:
        with self._turn.taken():
            if run is self._heard:
                return
            if self._heard is not None:
                if not self._unverified:
                    self._founding = self._heard.founding()
                self._unverified = max(self._unverified, self._heard.reader.revision)
            self._heard, self._dispatcher = run, None
        run.keep_confirmed()
        self._listen(run)
        if self._unverified:
            with contextlib.suppress(Rejected):  # the client is closed
                self._background.start(self._verify_revision())

    def _verify_revision(self) -> Flow[None]:
        while self._unverified:
            try:
                yield from self.barrier(VERIFY_SECONDS)
            except NotLeader, NoQuorum, Overloaded, Indeterminate:
                yield Pause(RETRY_SECONDS)

    def barrier(self, timeout: float) -> Flow[int]:
        """See :class:`~quorate.client.backend.Backend`. The first one after a restart reveals a rollback."""
        self._check_open()
        self._engine()
        return self._verifying_barrier(self._unverified, timeout) if self._unverified else super().barrier(timeout)

    def _verifying_barrier(self, seen: int, timeout: float) -> Flow[int]:
        deadline = time.monotonic() + timeout
        revision = yield from super().barrier(timeout)
        if not self._heard.founding()[1]:  # a node that has just caught up gets its fingerprint later in that turn
            yield from super().barrier(deadline - time.monotonic())
        with self._turn.taken():
            if seen != self._unverified:
                return revision  # another barrier was faster
            is_lost = revision < seen or self._was_founded_again()
            self._rollbacks += is_lost
            self._unverified = 0
        if is_lost:
            log_rollback(seen, revision)
        return revision

    def _was_founded_again(self) -> bool:
        """Whether the same members have begun a new cluster. A recovered one has another id, and keeps the data."""
        (old_id, old_fingerprint), (new_id, new_fingerprint) = self._founding, self._heard.founding()
        return old_id == new_id and bool(foundings_differ(old_fingerprint, new_fingerprint))

    @property
    def rollbacks(self) -> int:
        """See :class:`NativeBackend`."""
        return self._rollbacks

    # Reading

    def _ask(self, kind: Kind, body: bytes, timeout: float) -> Flow[Any]:
        """Send a request that :meth:`close` ends. The node may keep running, and would answer only at the timeout."""

        def send(engine: Any, seconds: float) -> PendingReply:
            reply: PendingReply = engine.ask(kind, body, seconds)
            self._asked[token] = reply
            self._check_open()  # close() may have run in between, without seeing this request
            return reply

        token = object()
        try:
            return (yield from self._request(send, timeout, idempotent=True))
        except RequestTimeout:
            self._check_open()
            raise
        finally:
            self._asked.pop(token, None)

    @property
    def age(self) -> float:
        """See :class:`~quorate.client.backend.Backend`."""
        run = self.node._run or self._heard
        return math.inf if run is None else float(run.age)

    def _wait_for_reader(self, local: bool, timeout: float) -> Flow[Reader]:
        """Like ``_fresh_reader``, for the first read, and after a failure or a restart."""
        self._check_open()
        reader: Reader = self._engine().reader
        if local and reader is self._reader:
            return reader
        if local and self._reader is None:
            return (yield from self._first_reader(timeout))
        # A linearizable read (dissertation §6.4). A local read needs the same after a restart of the node, whose copy
        # may be older than the last read.
        while True:
            engine = self._engine()
            yield from self.barrier(timeout)
            if self._engine() is engine:  # otherwise the node was restarted, and the answer may be from before
                newest: Reader = engine.reader
                self._reader = newest
                return newest

    def _first_reader(self, timeout: float) -> Flow[Reader]:
        """Return a reader once the node has caught up. Before that, its copy lacks keys that exist."""
        deadline = time.monotonic() + timeout
        while not (run := self._engine()).has_caught_up:
            if time.monotonic() >= deadline:
                raise NoQuorum(
                    f"node {self.node.name} has never caught up with its cluster, so it has no copy to read; a "
                    "majority of the members must run and reach it"
                )
            yield Pause(RETRY_SECONDS)
            self._check_open()
        reader: Reader = run.reader
        self._reader = reader
        return reader

    def get_many(self, keys: list[bytes], timeout: float) -> Flow[list[KeyValue | None]]:
        """Make a linearizable read of each key, and return the row or None for each."""
        reader = yield from self._fresh_reader(False, timeout)
        return [reader.get(key) for key in keys]

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        """See :class:`~quorate.client.backend.Backend`."""
        reader = yield from self._fresh_reader(local, timeout)
        revision = reader.revision
        rows, more = reader.range(start, end, limit=limit)
        return Rows(rows, more, revision)

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(local, timeout)).count(start, end)

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(False, timeout)).session(session)

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(False, timeout)).permit(name, limit)

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(False, timeout)).acquisition(session, acquisition)

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        mark, deadline = HistoryMark(self), time.monotonic() + timeout
        self._engine()
        if self._unverified or mark.is_lost:
            revision = yield from self.barrier(timeout)
            if mark.is_lost:
                return Events([], after, True, revision)
            timeout = deadline - time.monotonic()
        return (yield from super().events(start, end, after, permits, timeout))

    # Sessions

    def _anonymous_session(self, ttl: float, label: bytes, timeout: float) -> ClientSession:
        with lazy_import():
            from quorate.client._client import full_lease_session

        return full_lease_session(self._engine(), ttl, label, timeout)

    # The cluster

    def status(self, timeout: float) -> Flow[dict[str, Any]]:
        """See :class:`~quorate.client.backend.Backend`."""
        self._check_open()
        return self.node.status()
        yield

    def _end(self) -> None:
        if self._owns:
            self.node.stop()
        for reply in list(self._asked.values()):
            reply.expire()

    def __repr__(self) -> str:
        return f"{'closed, ' if self._closed else ''}embedded in {self.node!r}"
