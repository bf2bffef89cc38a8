"""The simulated coordination service: a node's real store, reached through sessions with simulated delays.

After a commit with an unknown outcome, Quorate sends a write called a *fence*. If the commit arrives after the fence,
the store refuses the commit. A session applies its commands in order, so the fence normally waits for the commit, while
a read can overtake both. If the client has lost its session, it sends the fence in a new session, and the fence can
then overtake the commit too.
"""

import asyncio
import dataclasses
import math
import re
import urllib.parse

from quorate.api.aio_client import Client
from quorate.api.core import Core
from quorate.client.backend import Events, Rows
from quorate.client.flow import Pause
from quorate.client.native import GOODBYE_SECONDS
from quorate.errors import ConnectionLost, NoQuorum, NotHappened, QuorateError, SessionLost
from quorate.store import Store, commands
from quorate.store.views import EventKind, Limit, SessionEnd
from quorate.testing._flow_backend import RigBackend
from quorate.testing._flow_sessions import RigSession, Sent

STORE_VERSION = 7
RETRY_SECONDS = 0.1
"""How often a waiting request checks whether its process is connected again."""
NORMAL_STORE_BYTES = 1 << 32
_STAMP = re.compile(rb"![0-9a-f]{4}\x95")
"""The beginning of a claim."""


@dataclasses.dataclass
class Outage:
    """A time in which the cluster answers nobody, and ends no session. See ``Faults.outage`` and ``Faults.promote``."""

    since: float
    until: float
    renews_leases: bool = True
    is_promotion: bool = False


class Cluster:
    """The simulated cluster: one real store. The base classes from ``quorate.testing`` refer to it as ``rig``.

    ``on_rows(rows, process, sent_at)`` is called for each commit that changes rows of components. ``process`` sent the
    commit at ``sent_at``. ``fate_of(command, process, cues)`` returns the fault to inject into a write, or None.
    """

    def __init__(self, world, latency, commit_latency, on_rows, fate_of):
        self.world = world
        self.latency = latency
        self.commit_latency = commit_latency
        self.fate_of = fate_of
        self.store = Store(known_version=STORE_VERSION)
        self.index = self._last_session_id = 0
        self.sender = None
        """A pair for the command being applied: the process that sent it, and the wall time of sending."""
        self.waiting_query_retries = []
        """For each query that waits for a change of the store, a function that tries again to answer it."""
        self.on_placement = lambda event: None
        """Called with each change of a key under ``live/``.

        These keys list the app's workers, and the planned and the actual owner of each slot.
        """
        self.on_events = lambda events: False
        """Called with all changes of each command. It returns whether a watch may be waiting for them."""
        self.clients = []
        self.has_local_node = True
        self.outages = []
        self.is_down = False
        self.promotions = 0
        self.crowdings = []
        """The beginning and the end of each ``Faults.crowd_store``."""
        self._on_rows = on_rows
        self._changes = self.store.watch(b"", b"", after=0)
        self.apply(commands.set_version(STORE_VERSION))

    @property
    def now(self):
        return self.world.now

    def connect(self, process):
        """Connect a process to the cluster, and return its new ``Client``."""
        self.clients.append(connection := Connection(self, process))
        process.connection = connection
        return Client(Core(Backend(connection)), waker=Runner(connection))

    def next_session_id(self):
        self._last_session_id += 1
        return self._last_session_id

    def apply(self, command):
        self.index += 1
        result = self.store.apply(self.index, 1, command)
        events = self._changes.collect(1 << 20)
        if rows := [row for event in events if (row := _decode_row(event))]:
            self._on_rows(rows, *self.sender)
        placement_events = [event for event in events if b"/live/" in event.name]
        if self.on_events(events) or placement_events:
            for event in placement_events:
                self.on_placement(event)
            waiting_query_retries, self.waiting_query_retries = self.waiting_query_retries, []
            for retry_query in waiting_query_retries:
                retry_query()
        return result

    def end_session(self, session, reason=SessionEnd.FORCED):
        if not (session.ended or self.is_down):
            session.ended, session.ended_at = True, self.now
            self.apply(commands.session_end(session.session, reason))

    def go_down(self, until, *, renews_leases=True, is_promotion=False):
        """Begin an outage, or prolong the present one."""
        if not self.is_down:
            self.outages.append(Outage(self.now, until))
        self.is_down, outage = True, self.outages[-1]
        outage.until = max(outage.until, until)
        outage.renews_leases &= renews_leases
        outage.is_promotion |= is_promotion
        self.world.at(until, self._come_back, outage)

    def _come_back(self, outage):
        if not self.is_down or self.now < self.outages[-1].until:
            return
        self.world.note("the cluster is back")
        self.is_down = False
        self.promotions += outage.is_promotion
        for session in [session for client in self.clients for session in client.sessions if not session.ended]:
            if outage.is_promotion:
                session.is_forced = True
                self.end_session(session)
            elif outage.renews_leases:
                session.expires = self.now + session.ttl

    def set_full(self, is_full):
        """Make the store refuse writes for lack of space, or give it its normal size again."""
        size = max(self.store.figures()["bytes"] - 2000, 1) if is_full else NORMAL_STORE_BYTES
        self.apply(commands.set_limits({Limit.STORE_BYTES: size}))


def _cues_of(command):
    """Return the cues that the sending of a command triggers. See ``spelling.CUES``."""
    if b"/task-" not in command:
        return ["commit"] * (b"/state/" in command)
    is_claim = b"/task-waiting/" in command and _STAMP.search(command) is not None
    is_enqueued = b"signature" in command and b"/task-claims/" not in command  # no worker has checked the row yet
    return ["commit", *["row"] * is_enqueued, *["claim"] * is_claim]


def _decode_row(event):
    """Return the component, key, kind, name and value of the row that a store event changes, or None for other keys.

    docs/internals/state.md describes the layout of the rows.
    """
    folder, component, rest = [*event.name.split(b"/", 5)[3:], b"", b""][:3]
    value, unquote = event.value if event.kind is EventKind.PUT else None, urllib.parse.unquote_to_bytes
    if folder == b"state":
        return component.decode(), rest, "head", b"", value
    if folder == b"reminders":
        _, name, key = rest.split(b"/", 2)
        return component.decode(), key, "reminder", unquote(name), value
    if folder == b"timed":
        _, kind, key, name = rest.split(b"/", 3)
        return component.decode(), unquote(key), kind.decode(), name, value and value[8:]
    if folder == b"entries":
        kind, key, name = rest.split(b"/", 2)
        return component.decode(), unquote(key), kind.decode(), name, value
    if folder == b"search":  # an index row; leave the key empty, as a deletion does not say where in `rest` it starts
        return component.decode(), b"", "index", rest, value
    return None


class Connection:
    """Simulates a client's native threads, which renew its sessions even while its event loop is blocked."""

    clock_rate = 1.0

    def __init__(self, cluster, process):
        self.rig = cluster
        self.process = process
        self.label = process.name
        self.sessions = []
        self.listeners = []
        self.timers = []  # they only keep sessions from being collected, so they need not run
        process.on_death.append(self._end_sessions)

    @property
    def dead(self):
        return self.process.is_dead

    @property
    def cut_off(self):
        return self.rig.is_down or self.rig.world.now < self.process.cut_off_until

    @property
    def runs(self):
        """Whether the process is running, that is, neither dead nor paused."""
        return not self.process.is_dead and self.rig.now >= self.process.paused_until

    def lane(self, ttl, label=""):
        """Open a session and return it. "Lane" is the word for a session in the interface of ``quorate.testing``."""
        self.sessions.append(session := Session(self, ttl, label or self.label))
        return session

    def lane_says(self, session, state):
        """Tell the listeners of ``session`` about its new state."""
        for watched_session, callback in list(self.listeners):
            if watched_session is session:
                callback(state)

    def _end_sessions(self, is_noticed):
        """End a dead process's sessions before they expire, if a node on its machine saw it exit (``is_noticed``)."""
        for session in self.sessions if is_noticed and self.rig.has_local_node else ():
            self.rig.world.after(self.rig.latency, self.rig.end_session, session, SessionEnd.PROCESS_EXIT)


class Command(Sent):
    """A command that calls ``on_answer`` when its answer arrives."""

    on_answer = None
    is_answer_lost = False

    def tell(self, value=None, error=None):
        """Deliver the command's answer or error, unless it already has one."""
        if not self.told:
            super().tell(value, error)
            if self.on_answer is not None:
                self.on_answer()


class Session(RigSession):
    """A session that is renewed, and whose commands are delivered, in simulated time."""

    def __init__(self, connection, ttl, label):
        super().__init__(connection, ttl, label)
        self.is_worker_session = label.startswith("worker")
        self.is_forced = False
        """Whether ``Faults.end_session`` ended this session early. Its worker may still believe that it is valid."""
        self.opened_at = self.rig.now
        self.ended_at = self.lost_at = math.inf
        self.expired_at = math.inf
        """When the cluster ended this session for lack of renewals. A paused worker may never notice that."""
        self._world = self.rig.world
        self._world.after(ttl / 10, self._renew)

    def _renew(self):
        now, client = self.rig.now, self.client
        if client.runs and self.state == "open":
            if now >= self.deadline or (self.ended and not client.cut_off):
                self.lose("no renewal was acknowledged in time")
            elif not client.cut_off:
                self.renew()
        if now >= self.expires and not self.rig.is_down:
            if not self.ended:
                self.expired_at = now
            self.rig.end_session(self, SessionEnd.EXPIRED)
        if not self.ended or (self.state == "open" and not client.dead):
            self._world.after(self.ttl / 10, self._renew)

    def lose(self, why):
        """Make the client consider the session lost, and record when."""
        if self.state == "open":
            self.lost_at = min(self.rig.now, self.deadline)
        super().lose(why)

    def close(self, timeout):
        """End the session. If its deadline has passed since the last ``_renew()``, it counts as lost from then on."""
        if self.state == "open" and self.rig.now >= self.deadline:
            self.lost_at = min(self.lost_at, self.deadline)
        return super().close(timeout)

    def extend_deadlines(self, seconds):
        """Extend the session's deadlines by ``seconds``, so that the session survives a clock jump of that length."""
        self.deadline, self.expires, self.most = self.deadline + seconds, self.expires + seconds, self.most + seconds

    def submit(self, command, timeout):
        process, world = self.client.process, self._world
        sent = Command(self, command, world.now + timeout)
        sent.sent_at = process.wall_time()
        fate = self.rig.fate_of(command, process, _cues_of(command)) if self.state == "open" else None
        if process.is_dead:
            return sent
        if self.state != "open":
            sent.tell(error=SessionLost(f"the session has ended: {self.loss}", outcome=NotHappened("not applied")))
            return sent
        seconds = process.latency(self.rig.commit_latency)
        if fate is None or fate.kind not in ("refused", "failed", "lost"):
            self.line.append(sent)
            world.after(seconds + (fate.seconds if fate else 0.0), self._on_arrival, sent)
            world.at(sent.until, self._time_out, sent)
        if fate is not None and fate.kind != "slow":
            sent.is_answer_lost = True
            world.after(2 * seconds, self._fail_command, sent, fate.kind)
        return sent

    def _fail_command(self, sent, kind):
        """Answer a command with the error of an injected fault. ``kind`` is a key of ``faults.FATES``."""
        if kind == "refused":
            sent.tell(error=NoQuorum("the cluster has no leader"))
            return
        sent.tell(error=ConnectionLost("the connection was lost before the answer arrived"))
        if kind == "overtaken":
            self.lose("the connection was lost")

    def _time_out(self, sent):
        if not sent.told:
            self.expire()

    def _on_arrival(self, sent):
        """Let a command reach the cluster, or retry later if its process is cut off. Commands are applied in order."""
        if sent not in self.line:
            return
        if self.rig.is_down:
            self._world.after(RETRY_SECONDS, self._on_arrival, sent)
            return
        sent.sent |= not (self.client.cut_off or self.client.dead)
        if not sent.sent and not self.client.dead:
            self._world.after(RETRY_SECONDS, self._on_arrival, sent)
        sent.has_arrived = sent.sent
        while self.line and getattr(self.line[0], "has_arrived", False):
            self.deliver()
            self._world.after(self.client.process.latency(self.rig.latency), self._send_answer)

    def deliver(self):
        self.rig.sender = self.client.process, self.line[0].sent_at
        super().deliver()

    def _send_answer(self):
        """Pass the result of the oldest applied command to its client, once that client can receive it."""
        if not self.applied or self.client.dead:
            return
        if self.client.cut_off or not self.client.runs:
            self._world.after(RETRY_SECONDS, self._send_answer)
        elif self.applied[0].is_answer_lost:
            self.applied.popleft()
        else:
            self.tell()


class Backend(RigBackend):
    def __init__(self, connection):
        super().__init__(connection)
        self._promotions_seen = {}
        """For the first key of each watch, the number of promotions that it knows of."""

    def _reach_cluster(self, timeout):
        """Wait until the cluster can be reached, and return whether that has happened in time."""
        if self._client.cut_off:
            try:
                yield from self.barrier(timeout)
            except ConnectionLost:
                return False
        return not self._client.cut_off

    def open_session(self, ttl, label, timeout):
        if not (yield from self._reach_cluster(timeout)):
            raise NoQuorum("the cluster cannot be reached")
        return (yield from super().open_session(ttl, label, timeout))

    def close_session(self, session, timeout):
        if (yield from self._reach_cluster(timeout if session.held() else min(timeout, GOODBYE_SECONDS))):
            yield from super().close_session(session, timeout)
        else:
            session.lose("it was closed while the cluster could not be reached")

    def events(self, start, end, after, permits, timeout):
        seen = self._promotions_seen.setdefault(start, self._rig.promotions)
        page = yield from super().events(start, end, after, permits, timeout)
        self._promotions_seen[start] = self._rig.promotions
        return page if seen == self._rig.promotions else Events([], after, True, self._rig.store.reader.revision)

    def range(self, start, end, limit, local, timeout, *, keys_only=False):
        def read(reader):
            if (b"/task-lanes/" in start or b"/task-waiting/" in start) and not reader.count(start, end):
                self._rig.world.on_cue("no rows", "", self._client.process)
            return Rows(*reader.range(start, end, limit=limit), reader.revision)

        return self._read(read, timeout)

    def get_existing(self, keys, timeout):
        return self._read(lambda reader: [row for key in keys if (row := reader.get(key)) is not None], timeout)

    def status(self, timeout):
        cluster = self._client.rig
        is_crowded = any(cluster.world.now < until for _, until in cluster.crowdings)
        store = {"version": STORE_VERSION, "keys": 225_000 if is_crowded else 1000}
        return self._read(lambda _: {"store": store, "limits": {str(Limit.KEYS.value): 250_000}}, timeout)

    def copy(self):
        return None


class Runner:
    """Takes the place of :class:`quorate.client.runner.AsyncRunner`.

    It drives the client's operations, called *flows*. A flow is a generator that yields a ``Pause`` or a pending
    request whenever it has to wait. The runner later resumes the flow with the request's answer.
    """

    def __init__(self, connection):
        self.loop = connection.process.loop
        self._connection = connection
        self._cluster = connection.rig
        self._world = connection.rig.world

    async def run(self, flow):
        try:
            step = next(flow)
            while True:
                future = self.loop.create_future()
                self._wait(step, _resolve, future)
                try:
                    await future
                except asyncio.CancelledError as error:
                    step = flow.throw(error)
                else:
                    step = _resume(flow, step)
        except StopIteration as end:
            return end.value

    def launch(self, flow, step=None):
        """Run a flow in the background, through callbacks instead of an asyncio task."""
        try:
            step = next(flow) if step is None else _resume(flow, step)
        except StopIteration:
            return
        self._wait(step, self.launch, flow, step)

    def start(self, flow):
        return self.loop.create_task(self.run(flow))

    def is_turn_over(self, rows):
        return False  # every simulated read waits, so other tasks have had their turn

    async def write(self, core, operation, fence, client_session, timeout):
        return await self.run(core.write(operation, timeout, fence, client_session))

    def close(self):
        pass

    def _wait(self, step, *callback):
        """Have the event loop call ``callback`` when ``step``, a request or pause that a flow has yielded, is done."""
        if isinstance(step, Pause):
            self.loop.call_later(step.seconds, *callback)
        elif step.told:
            self.loop.call_soon(*callback)
        elif isinstance(step, Command):
            step.on_answer = lambda: self.loop.call_soon(*callback)
        else:
            self._world.after(
                self._connection.process.latency(self._cluster.latency), self._answer_query, step, callback
            )

    def _answer_query(self, query, callback):
        """Answer a read, or let a watch wait for the next change."""
        world, process = self._world, self._connection.process
        if query.told or process.is_dead:
            return
        if not self._connection.cut_off:
            is_answered, value = query.look()
            if not is_answered and world.now < query.until:
                self._cluster.waiting_query_retries.append(lambda: self._answer_query(query, callback))
                return
            query.tell(value)
        elif world.now < query.until:
            world.after(RETRY_SECONDS, self._answer_query, query, callback)
            return
        else:
            query.tell(error=ConnectionLost("the connection was lost before the answer arrived"))
        world.after(process.latency(self._cluster.latency), self.loop.call_soon, *callback)


def _resume(flow, step):
    try:
        answer = None if isinstance(step, Pause) else step.wait()
    except QuorateError as error:
        return flow.throw(error)
    return flow.send(answer)


def _resolve(future):
    if not future.done():
        future.set_result(None)
