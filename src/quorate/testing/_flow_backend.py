"""The backend and the background loop of a FlowRig's client, over a store in this process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from quorate.client.backend import ClientSession, Events, Rows, State
from quorate.client.capabilities import QUORATE
from quorate.client.flow import Flow, Pause
from quorate.client.outcomes import error_of
from quorate.errors import Compacted, Indeterminate, NotHappened, QuorateError, SessionLost
from quorate.store import KeyValue, Reader
from quorate.store.views import Acquisition, Permit, Result, SessionEnd, SessionView
from quorate.testing._flow_sessions import Parked, RigProcess, RigSession

__all__ = ["RigBackend", "RigBackgroundLoop", "RigBackgroundTask"]


TTL_SECONDS: Final = 10.0
"""The ttl of the session for writes that belong to no other session."""


class _Task(Protocol):
    """The part of a :class:`~quorate.testing.flows.FlowTask` that this file uses."""

    done: bool

    @property
    def flow(self) -> Flow[Any]: ...
    def cancel(self) -> None: ...


class _FlowProcess(RigProcess, Protocol):
    """The part of a :class:`~quorate.testing.flows.FlowClient` that this file uses."""

    timers: list[RigBackgroundTask]
    listeners: list[tuple[RigSession, Callable[[str], None]]]

    def lane(self, ttl: float, label: str = "") -> RigSession: ...
    def spawn(self, flow: Flow[Any], name: str) -> _Task: ...


class RigBackgroundTask:
    """See :class:`quorate.client.background.BackgroundTask`."""

    def __init__(self) -> None:
        self.flow_task: _Task | None = None
        self.call: Callable[[], Any] | None = None
        self.at = 0.0
        self.cancelled = False

    @property
    def done(self) -> bool:
        return self.flow_task.done if self.flow_task is not None else self.call is None

    def cancel(self) -> None:
        self.cancelled = True
        self.call = None
        if self.flow_task is not None and not self.flow_task.flow.gi_running:  # type: ignore[attr-defined]
            self.flow_task.cancel()


class RigBackgroundLoop:
    """See :class:`quorate.client.background.BackgroundLoop`: its flows are tasks of the rig."""

    ends = False

    def __init__(self, client: _FlowProcess) -> None:
        self._client = client

    def start(self, flow: Flow[Any]) -> RigBackgroundTask:
        task = RigBackgroundTask()
        task.flow_task = self._client.spawn(flow, "in the background")
        return task

    def at(self, seconds: float, call: Callable[[], Any]) -> RigBackgroundTask:
        task = RigBackgroundTask()
        task.at, task.call = seconds, call
        self._client.timers.append(task)
        return task

    def call(self, function: Callable[..., Any], *arguments: Any) -> None:
        function(*arguments)


class RigBackend:
    """The part of :class:`quorate.client.backend.Backend` that recipes use."""

    capabilities = QUORATE

    def __init__(self, client: _FlowProcess) -> None:
        self._client = client
        self._rig = client.rig
        self.background: Any = RigBackgroundLoop(client)
        self._pools: dict[float, RigSession] = {}
        self._writing: RigSession | None = None
        self._closed = False

    # Sessions

    def direct_session(self, command: bytes) -> None:
        return None

    def pooled(self, ttl: float) -> RigSession:
        client_session = self._pools.get(ttl)
        if client_session is None or client_session.state not in ("open", "opening"):
            client_session = self._pools[ttl] = self._client.lane(ttl)
        return client_session

    def refusal(self, client_session: Any) -> QuorateError | None:
        return error_of(Result.decode(client_session.opening.wait(0.0)[1])) if client_session.state == "lost" else None

    def open_session(self, ttl: float, label: str, timeout: float) -> Flow[ClientSession]:
        client_session = self._client.lane(ttl, label)
        refused = self.refusal(client_session)
        if refused is not None:
            raise refused
        yield Pause(0.0)
        return client_session

    def close_session(self, client_session: Any, timeout: float) -> Flow[None]:
        yield client_session.close(timeout)

    def end_lost_session(self, client_session: Any, timeout: float) -> Flow[None]:
        yield from self.barrier(timeout)
        self._rig.end_session(client_session, SessionEnd.GOODBYE)

    def on_session_event(self, client_session: Any, callback: Callable[[str], None]) -> Callable[[], None]:
        entry = (client_session, callback)
        self._client.listeners.append(entry)

        def end() -> None:
            if entry in self._client.listeners:
                self._client.listeners.remove(entry)

        return end

    def on_state(self, callback: Callable[[State], None]) -> Callable[[], None]:
        return lambda: None

    # Writing

    def write(self, command: bytes, timeout: float, client_session: Any = None) -> Flow[Result]:
        if client_session is None:
            if self._writing is None or self._writing.state != "open":
                self._writing = self._client.lane(TTL_SECONDS)
            try:
                return Result.decode((yield self._writing.submit(command, timeout))[1])
            except SessionLost as lost:
                kind = NotHappened if isinstance(lost.outcome, NotHappened) else Indeterminate
                raise kind(f"the client's session was lost during the request: {lost}") from lost
        return Result.decode((yield client_session.submit(command, timeout))[1])

    def write_many(
        self, commands: Sequence[bytes], timeout: float, client_session: Any = None
    ) -> Flow[list[bytes | QuorateError]]:
        results: list[bytes | QuorateError] = []
        through = client_session or self.pooled(TTL_SECONDS)
        for sent in [through.submit(command, timeout) for command in commands]:
            try:
                results.append((yield sent)[1])
            except QuorateError as error:
                results.append(error)
        return results

    # Reading

    def _read[T](self, look: Callable[[Reader], T], timeout: float) -> Flow[T]:
        answer: T = yield Parked(self._client, lambda: (True, look(self._rig.store.reader)), self._rig.now + timeout)
        return answer

    def copy(self) -> Reader | None:
        return self._rig.store.reader

    def get(self, key: bytes, local: bool, timeout: float) -> Flow[KeyValue | None]:
        return self._read(lambda reader: reader.get(key), timeout)

    def range(
        self, start: bytes, end: bytes, limit: int, local: bool, timeout: float, *, keys_only: bool = False
    ) -> Flow[Rows]:
        return self._read(lambda reader: Rows(*reader.range(start, end, limit=limit), reader.revision), timeout)

    def count(self, start: bytes, end: bytes, local: bool, timeout: float) -> Flow[int]:
        return self._read(lambda reader: reader.count(start, end), timeout)

    def barrier(self, timeout: float) -> Flow[int]:
        return self._read(lambda reader: reader.revision, timeout)

    def session_view(self, session: int, timeout: float) -> Flow[SessionView | None]:
        return self._read(lambda reader: reader.session(session), timeout)

    def permit(self, name: bytes, limit: int, timeout: float) -> Flow[Permit | None]:
        return self._read(lambda reader: reader.permit(name, limit), timeout)

    def acquisition(self, session: int, acquisition: int, timeout: float) -> Flow[Acquisition | None]:
        return self._read(lambda reader: reader.acquisition(session, acquisition), timeout)

    def granted(self, session: int, acquisition: int, since: int, timeout: float) -> Flow[Acquisition | None]:
        def look() -> tuple[bool, Acquisition | None]:
            current = self._rig.store.reader.acquisition(session, acquisition)
            return current is None or current.state != "waiting", current

        answer: Any = yield Parked(self._client, look, self._rig.now + timeout)
        return answer  # type: ignore[no-any-return]

    def events(self, start: bytes, end: bytes, after: int, permits: bool, timeout: float) -> Flow[Events]:
        store = self._rig.store

        def look() -> tuple[bool, Events]:
            watch = store.watch(start, end, after=after, keys=not permits, permits=permits)
            try:
                collected = watch.collect()
            except Compacted as gone:
                return True, Events([], after, True, gone.first_available or 0)
            return bool(collected), Events(collected, watch.revision if collected else store.reader.revision, False, 0)

        answer: Any = yield Parked(self._client, look, self._rig.now + timeout)
        return answer  # type: ignore[no-any-return]

    def __repr__(self) -> str:
        return f"a rig, as {self._client.label!r}"
