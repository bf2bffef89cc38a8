"""Recipes without a cluster: flows that run on a real store, in simulated time, one step at a time.

The logic of a recipe is a flow: a generator that yields whenever it has to wait. So everything that can interfere with
it happens at a ``yield``. A :class:`FlowRig` has the store, the clock and the clients. It applies a command, delivers
an answer, resumes a flow or advances the clock only when the test says so. In this way a test can play any
interleaving: answers that arrive late or never, sessions that end, clients that are paused, cut off or killed, and
cancellation at any wait. Every run is deterministic.

::

    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        first = rig.run(permits.acquire(options_a, 5.0), a)      # runs to its end
        waiting = rig.spawn(permits.acquire(options_b, 5.0), b)  # continues in rig.settle() or rig.step(choose)
        rig.settle()
        waiting.cancel()

The rig replaces the client's sessions and queries (docs/internals/architecture.md), which have tests of their own. It
has no event loop and no threads. The threaded client works on it all the same, because waiting for an answer drives the
rig.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import sys
import time as _time
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Final, final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause, Step, seconds
from quorate.errors import ConnectionLost, QuorateError
from quorate.recipes.release_queue import ReleaseQueue
from quorate.store import Store, commands
from quorate.store.views import Result, SessionEnd
from quorate.testing._flow_backend import RigBackend, RigBackgroundTask
from quorate.testing._flow_sessions import Parked, RigSession

__all__ = ["Cancelled", "FlowClient", "FlowRig", "FlowTask", "RigSession"]


STEPS_MAX: Final = 100_000
"""How many steps may follow each other at one moment. After that, a flow is in an endless loop."""
FOREVER: Final = 1e8
"""Times from here on belong to waits without a limit."""


class Cancelled(BaseException):
    """Raised in a flow where asyncio would raise CancelledError."""


@final
class FlowTask[T]:
    """A running flow. It has a ``value`` or an ``error`` when it is ``done``."""

    def __init__(self, client: FlowClient, flow: Flow[T], name: str) -> None:
        self.client: Final = client
        self.flow: Final = flow
        self.name: Final = name
        self.step: Step | None = None
        self.until = FOREVER  # the end of a pause, or the timeout of a reply, by the clock of the rig
        self.done = False
        self.cancelled = False
        self.steps = 0
        self.error: BaseException | None = None
        self._value: Any = None
        self._continue(lambda: next(flow))

    @property
    def value(self) -> T:
        """The result of the flow, or its error as an exception."""
        if self.error is not None:
            raise self.error
        assert self.done, f"{self.name} is still running"
        value: T = self._value
        return value

    @property
    def ready(self) -> bool:
        """Whether the flow can continue."""
        if self.done or self.client.dead or self.client.stopped:
            return False
        if self.client.rig.now >= self.until:
            return True
        return self.step is not None and not isinstance(self.step, Pause) and self.step.done

    def resume(self) -> None:
        """Let the flow continue."""
        step = self.step
        assert step is not None, "the flow has ended and cannot resume"
        if isinstance(step, Pause):
            self._continue(lambda: self.flow.send(None))
            return
        try:
            with self.client.running():
                answer = step.wait(0.0)
        except QuorateError as error:
            raised = error  # the name of an exception does not outlive its block
            self._continue(lambda: self.flow.throw(raised))
        else:
            self._continue(lambda: self.flow.send(answer))

    def cancel(self, error: BaseException | None = None) -> None:
        """Raise an error where the flow waits: :class:`Cancelled`, unless you pass another."""
        if not self.done:
            self.cancelled = True
            self._continue(lambda: self.flow.throw(error or Cancelled()))

    def _continue(self, advance: Callable[[], Step]) -> None:
        """Run the flow to its next wait or to its end."""
        self.steps += 1
        try:
            with self.client.running():
                self.step = advance()
        except StopIteration as end:
            self.done, self._value = True, end.value
        except BaseException as error:
            self.done, self.error = True, error
            if not isinstance(error, (QuorateError, Cancelled, KeyboardInterrupt)):
                self.client.rig.errors.append(error)
        else:
            self.until = FOREVER
            if isinstance(self.step, Pause):
                self.until = self.client.rig.now + self.step.seconds / self.client.clock_rate
            elif isinstance(self.step, Reply):
                self.until = self.client.rig_time(self.step.until)

    def __repr__(self) -> str:
        return f"<FlowTask {self.name}, {'done' if self.done else f'waits for {self.step!r}'}>"


@final
class FlowClient:
    """A client on the rig. Its methods are what can happen to its process."""

    def __init__(self, rig: FlowRig, label: str, prefix: bytes, timeout: float, clock_rate: float) -> None:
        self.rig: Final = rig
        self.label: Final = label
        self.prefix: Final = prefix
        self.timeout: Final = timeout
        self.clock_rate: Final = clock_rate
        self.releases: Final = ReleaseQueue(timeout)
        self.spare_sessions: Final[dict[tuple[float, bool], Any]] = {}
        self.departures: Final[dict[bytes, tuple[list[bytes], list[bytes]]]] = {}
        self.lanes: list[RigSession] = []
        self.timers: list[RigBackgroundTask] = []
        self.listeners: list[tuple[RigSession, Callable[[str], None]]] = []
        self.dead = False
        self.stopped = False
        self.cut_off = False
        self.backend: Any = RigBackend(self)

    def seconds(self, timeout: float | None) -> float:
        """Return the timeout of a call in seconds. None means the default of this client."""
        return self.timeout if timeout is None else seconds(timeout)

    def lane(self, ttl: float, label: str = "") -> RigSession:
        """Open a session of this client."""
        session = RigSession(self, ttl, label or self.label)
        self.lanes.append(session)
        return session

    def spawn[T](self, flow: Flow[T], name: str) -> FlowTask[T]:
        """Start a flow in this process: see :meth:`FlowRig.spawn`."""
        return self.rig.spawn(flow, self, name)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Let the code in a ``with`` block read the clock of this process."""
        former, self.rig.clock_rate = self.rig.clock_rate, self.clock_rate
        try:
            yield
        finally:
            self.rig.clock_rate = former

    def rig_time(self, own_time: float) -> float:
        """Return the time of the rig at which the clock of this process has reached a time."""
        return own_time if self.clock_rate == 1 else math.nextafter(own_time / self.clock_rate, math.inf)

    @property
    def runs(self) -> bool:
        """Whether the process runs. It may be cut off."""
        return not self.dead and not self.stopped

    def lane_says(self, lane: RigSession, what: str) -> None:
        """Call the listeners of a session with a new state."""
        for session, callback in list(self.listeners):
            if session is lane:
                with self.running():
                    callback(what)

    def crash(self, *, seen: bool = False, in_flight: bool = True) -> None:
        """Kill the process.

        With ``seen``, a node on the same host notices and ends the sessions at once. Otherwise they last until they
        expire. With ``in_flight``, commands that the process has sent may still be applied.
        """
        self.dead = True
        for session in self.lanes:
            if not in_flight:
                session.line.clear()
        self.timers.clear()
        self.listeners.clear()
        for session in self.lanes:
            if seen and not session.ended:
                self.rig.end_session(session, SessionEnd.PROCESS_EXIT)

    def stop(self) -> None:
        """Pause the process. Its sessions are not renewed."""
        self.stopped = True

    def go_on(self) -> None:
        """Let the process continue."""
        self.stopped = False

    def cut(self) -> None:
        """Cut the process off from the cluster."""
        self.cut_off = True
        for session in self.lanes:
            self.lane_says(session, "suspended")

    def heal(self) -> None:
        """Connect the process to the cluster again."""
        self.cut_off = False
        for session in self.lanes:
            for command in session.line:
                command.sent = True
            self.lane_says(session, "connected")

    def __repr__(self) -> str:
        state = "dead" if self.dead else "stopped" if self.stopped else "cut off" if self.cut_off else "runs"
        return f"<FlowClient {self.label!r}, {state}>"


class _Clock:
    """Replaces the module ``time`` for flows."""

    def __init__(self, rig: FlowRig) -> None:
        self._rig = rig

    def monotonic(self) -> float:
        return self._rig.now * self._rig.clock_rate

    def time(self) -> float:
        return self._rig.now + 1e9

    def time_ns(self) -> int:
        return int(self.time() * 1e9)

    def sleep(self, seconds: float) -> None:
        self._rig.advance(seconds)

    def __getattr__(self, name: str) -> Any:
        return getattr(_time, name)


Action = tuple[str, Callable[[], None]]
"""Something that can happen next: its name, and a call that makes it happen."""


@final
class FlowRig:
    """A store, clients and running flows in simulated time. A context manager."""

    def __init__(self) -> None:
        self.store: Final = Store()
        self.index = 0
        self.now = 1000.0
        self.clock_rate = 1.0  # of the process whose code runs
        self.clients: list[FlowClient] = []
        self.tasks: list[FlowTask[Any]] = []
        self.errors: list[BaseException] = []  # of flows, other than QuorateError; raised at the end
        self.on_apply: Callable[[bytes, Result], None] | None = None
        self._numbers = itertools.count(1)
        self._clocks: list[tuple[Any, Any]] = []

    def client(
        self, label: str = "", *, prefix: bytes = b"", timeout: float = 5.0, clock_rate: float = 1.0
    ) -> FlowClient:
        """Add a client, which is a process of its own. With a ``clock_rate`` below 1, its monotonic clock is slow."""
        client = FlowClient(self, label or f"client-{len(self.clients)}", prefix, timeout, clock_rate)
        self.clients.append(client)
        return client

    def next_session_id(self) -> int:
        """Return a number that no session of this rig has yet."""
        return next(self._numbers)

    def apply(self, command: bytes) -> Result:
        """Apply a command at once."""
        self.index += 1
        result = self.store.apply(self.index, 1, command)
        if self.on_apply is not None:
            self.on_apply(command, result)
        return result

    def end_session(self, lane: RigSession, reason: SessionEnd = SessionEnd.FORCED) -> None:
        """End a session in the cluster. Its client does not know yet."""
        if not lane.ended:
            lane.ended = True
            self.apply(commands.session_end(lane.session, reason))

    # Flows

    def spawn[T](self, flow: Flow[T], client: FlowClient, name: str = "a flow") -> FlowTask[T]:
        """Start a flow and run it to its first wait."""
        task = FlowTask(client, flow, name)
        self.tasks.append(task)
        return task

    def run[T](self, flow: Flow[T], client: FlowClient, seconds: float = 1e6) -> T:
        """Run a flow to its end, and other possible events in between. Time advances when there are none."""
        task = self.spawn(flow, client)
        self.drive(lambda: task.done, seconds)
        return task.value

    def drive(self, until: Callable[[], bool], seconds: float = 1e6) -> None:
        """Continue without faults until the condition holds."""
        end = self.now + seconds
        while True:
            self.settle(until)
            if until():
                return
            next_time = self.next_time()
            if next_time is None or next_time > end:
                raise AssertionError(f"no flow can continue, and the condition is not met: {self.tasks}")
            self.advance(next_time - self.now)

    def settle(self, until: Callable[[], bool] = lambda: False) -> None:
        """Do everything that can happen without advancing the clock."""
        for _ in range(STEPS_MAX):
            enabled = self.enabled()
            if not enabled or until():
                return
            enabled[0][1]()
        raise AssertionError(f"a flow runs without waiting: {[name for name, _ in self.enabled()]}")

    def step(self, choose: Callable[[int], int]) -> str | None:
        """Do one thing that is possible now; ``choose(count)`` selects it. Return its name, or None."""
        enabled = self.enabled()
        if not enabled:
            return None
        name, act = enabled[choose(len(enabled))]
        act()
        return name

    def enabled(self) -> list[Action]:
        """Return what can happen now without advancing the clock."""
        actions: list[Action] = []
        for client in self.clients:
            for session in client.lanes:
                actions += self._session_actions(session)
            if client.runs:
                due = [timer for timer in client.timers if client.rig_time(timer.at) <= self.now]
                actions += [
                    (f"{client.label}: a timer fires", functools.partial(self._fire, client, timer)) for timer in due
                ]
        for query in self._open_queries():
            if query.client.cut_off:
                continue
            answered, value = query.look()
            if answered or self.now >= query.until:
                actions.append((f"{query.client.label}: a query is answered", functools.partial(query.tell, value)))
        ready = [task for task in self.tasks if task.ready]
        actions += [(f"{task.client.label}: {task.name} continues", task.resume) for task in ready]
        self.tasks = [task for task in self.tasks if not task.done]
        return actions

    def _session_actions(self, session: RigSession) -> list[Action]:
        client = session.client
        is_connected = client.runs and not client.cut_off
        actions: list[Action] = []
        if session.line and session.line[0].sent:
            actions.append((f"{client.label}: a command is applied", session.deliver))
        if session.applied and is_connected:
            actions.append((f"{client.label}: an answer arrives", session.tell))
        if client.runs and session.state == "open":
            if self.now >= session.deadline:
                lose = functools.partial(session.lose, "no renewal")
                actions.append((f"{client.label}: considers its session lost", lose))
            elif session.ended and is_connected:
                lose = functools.partial(session.lose, "the cluster ended it")
                actions.append((f"{client.label}: learns that its session has ended", lose))
        return actions

    def _open_queries(self) -> list[Parked]:
        return [
            task.step
            for task in self.tasks
            if isinstance(task.step, Parked) and not task.done and not task.step.told and not task.client.dead
        ]

    def _fire(self, client: FlowClient, timer: RigBackgroundTask) -> None:
        client.timers.remove(timer)
        call, timer.call = timer.call, None
        if call is not None:
            with client.running():
                call()

    # Time

    def next_time(self) -> float | None:
        """Return when the next thing happens by itself, or None."""
        times: list[float] = []
        for client in self.clients:
            for session in client.lanes:
                if not session.ended and not self._is_renewed(session):
                    times += (session.expires, session.deadline)
                times += [command.until for command in (*session.line, *session.applied) if not command.told]
            if client.runs:
                times += [client.rig_time(timer.at) for timer in client.timers if timer.call is not None]
        for task in self.tasks:
            if not task.done and task.client.runs:
                times.append(task.step.until if isinstance(task.step, Parked) else task.until)
        return min((time for time in times if self.now < time < FOREVER), default=None)

    def _is_renewed(self, session: RigSession) -> bool:
        client = session.client
        return client.runs and not client.cut_off and session.state == "open" and not session.ended

    def advance(self, seconds: float) -> None:
        """Advance the clock. The sessions of clients that run and are connected are renewed, and others expire."""
        self.now += seconds
        sessions = [session for client in self.clients for session in client.lanes]
        for session in sessions:
            if self._is_renewed(session) and self.now - seconds < session.deadline:
                session.renew()
        for session in sessions:
            if session.client.runs:
                if session.state == "open" and self.now >= session.deadline:
                    session.lose("no renewal was acknowledged in time")
                session.expire()
        for session in sessions:
            if not session.ended and self.now >= session.expires:
                self.end_session(session, SessionEnd.EXPIRED)
        for query in self._open_queries():
            if self.now >= query.until and query.client.runs:
                if query.client.cut_off:
                    query.tell(error=ConnectionLost("the connection was lost before the answer arrived"))
                else:
                    query.tell(query.look()[1])

    # Start and end

    def __enter__(self) -> FlowRig:
        clock = _Clock(self)
        for name, module in list(sys.modules.items()):
            has_flows = name in ("quorate.client.flow", "quorate.backends.reply") or name.startswith("quorate.recipes")
            if has_flows and getattr(module, "time", None) is _time:
                self._clocks.append((module, _time))
                module.time = clock  # type: ignore[attr-defined]
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        for client in self.clients:
            client.dead = True
        for task in self.tasks:
            if not task.done:
                task.flow.close()
        for module, clock in self._clocks:
            module.time = clock
        if self.errors and value is None:
            raise self.errors[0]

    def __repr__(self) -> str:
        return f"<FlowRig at {self.now:.3f}, index {self.index}, {self.clients}, {len(self.tasks)} flows>"
