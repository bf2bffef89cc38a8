"""Workers and callers in one event loop, with a network and a store that a test can disturb."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import inspect
import json
import os
import time
import warnings

import pytest
from click.testing import CliRunner

import quorate.aio
import quorate.app as q
from app.support.event_loop import LONGEST_WAIT
from quorate import Overloaded, RequestTimeout, Unreachable
from quorate.app.admin import operations
from quorate.app.core._core import entry_row
from quorate.app.core.records.rows import Address
from quorate.app.delivery import outbox, scheduler
from quorate.app.health import checks
from quorate.app.placement import membership, plan
from quorate.app.runtime import host
from quorate.app.stats import problems
from quorate.app.stores.binding import open_store
from quorate.app.stores.cluster import ClusterStore, _head_row
from quorate.cli.commands.app.placement import status
from quorate.testing.processes import reserve_port

PATIENCE = 40.0
"""Seconds after which a test gives up. No test that passes waits this long."""


def adjust_pauses(monkeypatch):
    """Make workers retry, report and deactivate sooner, and open no connections that a test has not caused."""
    monkeypatch.setattr(plan, "JOIN_PAUSE_SECONDS", 0.005)
    monkeypatch.setattr(membership, "HANDOVER_SECONDS", PATIENCE / 2)  # longer, for slow machines
    monkeypatch.setattr(checks, "PROBE_SECONDS", 3600)
    monkeypatch.setattr(host, "IDLE_SLACK_SECONDS", 0.01)
    monkeypatch.setattr(problems, "WRITE_SECONDS", 0.01)
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(outbox, "RETRY", q.Retry(pause=0.01))


async def until(probe, expected=True):
    """Wait until a function, which may be asynchronous, returns the expected value."""
    deadline = time.monotonic() + LONGEST_WAIT
    while True:
        value = probe()
        if inspect.isawaitable(value):
            value = await value
        if value == expected:
            return
        assert time.monotonic() < deadline, f"expected {expected!r}, and still have {value!r}"
        await asyncio.sleep(0.005)


async def time_out(call, has_started):
    """Let ``call(timeout)`` time out after it has started. On a slow machine this takes several attempts."""
    timeout = 0.05
    while not has_started():
        timeout *= 2
        with pytest.raises((Overloaded, RequestTimeout, Unreachable)):
            await call(timeout)


async def end_session(running):
    """Let a worker lose its session, and all its slots with it."""
    if running.membership._session is not None:
        await running.membership._session.close()


@contextlib.contextmanager
def ignore_unaccepted_sockets():
    """For tests that close a port while peers connect: asyncio leaves such a socket to the garbage collector."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        yield
        gc.collect()


class Gate:
    """A place where code waits until the test lets it pass."""

    def __init__(self):
        self.arrivals = 0
        self.cancellations = 0
        self._is_open = asyncio.Event()

    async def wait(self):
        self.arrivals += 1
        try:
            await self._is_open.wait()
        except asyncio.CancelledError:
            self.cancellations += 1
            raise

    async def reached(self, arrivals=1):
        await until(lambda: self.arrivals >= arrivals)

    def open(self):
        self._is_open.set()


class Link:
    """A TCP relay in front of a worker. While ``flowing`` is cleared it holds all bytes back."""

    async def __aenter__(self):
        self._port = reserve_port()
        self._writers = set()
        self._relays = set()
        self._server = await asyncio.start_server(self._relay, "127.0.0.1", 0)
        self.listen = f"127.0.0.1:{self._port.getsockname()[1]}"
        self.advertise = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        self.flowing = asyncio.Event()
        self.flowing.set()
        self.is_refusing = self.drops_replies = False
        self._callers = set()
        self._delay = None
        return self

    async def __aexit__(self, *exception):
        self.is_refusing = True
        self.flowing.set()
        self.reset()
        await stop_listening(self._server)
        await asyncio.gather(*self._relays)
        self._port.close()

    def reset(self):
        """Break all connections."""
        for writer in self._writers:
            writer.transport.abort()

    def reset_callers(self):
        """Break all connections on the side of their callers. The worker does not notice while requests are delayed."""
        for writer in self._callers:
            writer.transport.abort()

    @contextlib.contextmanager
    def delay_requests(self):
        """Yield a gate at which the requests wait that arrive during the block."""
        self._delay = Gate()
        yield self._delay
        self._delay = None

    @property
    def connections(self):
        """The number of connections that are open on at least one side."""
        return sum(not relay.done() for relay in self._relays)

    async def _relay(self, from_caller, to_caller):
        self._relays.add(asyncio.current_task())
        self._callers.add(to_caller)
        with contextlib.closing(to_caller), contextlib.suppress(OSError):
            from_worker, to_worker = await asyncio.open_connection(*self._port.getsockname())
            with contextlib.closing(to_worker):  # also if the copying is cancelled before it starts
                requests = self._copy(from_caller, to_worker)
                await asyncio.gather(requests, self._copy(from_worker, to_caller, is_reply=True))

    async def _copy(self, reader, writer, is_reply=False):
        self._writers.add(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while not self.is_refusing and (data := await reader.read(1 << 18)):
                if is_reply and self.drops_replies:
                    continue
                if self._delay is not None and not is_reply:
                    await self._delay.wait()
                if not self.flowing.is_set():
                    await self.flowing.wait()
                    with contextlib.suppress(asyncio.TimeoutError):  # deliver the backlog in one piece
                        data += await asyncio.wait_for(reader.read(1 << 18), 0.01)
                writer.write(data)
                await writer.drain()
        self._writers.discard(writer)


class TappedStore:
    """A store that records its commits, and lets a test intercept them."""

    def __init__(self, store):
        self.store = store
        self.commits = []
        self._next = None

    def __getattr__(self, name):
        return getattr(self.store, name)

    def commit(self, commit):
        self.commits.append(commit)
        write, self._next = self._next or self.store.commit, None
        return asyncio.ensure_future(write(commit))

    def hold_next_commit(self, *, error=None, is_stored=True):
        """Return a gate at which the next commit waits. It is then stored or not, and raises ``error`` if given."""
        gate = Gate()

        async def write(commit):
            await gate.wait()
            version = await self.store.commit(commit) if is_stored else None
            if error is not None:
                raise error
            return version

        self._next = write
        return gate


async def row_keys(space, store, *folders):
    """Return the keys of the rows in some folders. Rows in PostgreSQL get the keys that the cluster's store uses."""
    if not hasattr(store, "dump"):
        return [row.key for folder in folders for row in await space.range(prefix=f"{folder}/")]
    rows = [(Address(row.component, row.slot or 0, row.key), row) async for page in store.dump() for row in page]
    keys = [_head_row(at) if row.kind == "head" else entry_row(at, row.kind, row.name) for at, row in rows]
    return [key for key in keys if key.startswith(tuple(f"{folder}/".encode() for folder in folders))]


class Counter(q.Component[str]):
    """A base class with the total of the guide's first example, which is both stored and cached in an attribute."""

    async def on_activate(self) -> None:
        self.total = await self.state.get(int, default=0)

    async def on_reminder(self, name: str) -> None: ...

    @q.call(idempotent=True)
    async def add(self, amount: int) -> int:
        total = self.total + amount
        await self.state.put(total)
        self.total = total
        return total

    @q.call
    async def get(self) -> int:
        assert self.total == await self.state.get(int, default=0), "the attribute disagrees with the state"
        return self.total

    @q.read
    async def peek(self) -> int:
        return self.total

    @classmethod
    def at(cls, key, /, *, timeout=PATIENCE, **options):
        return super().at(key, timeout=timeout, **options)


class Rig:
    """An app with one worker, and a caller that reaches it through ``link``."""

    def __init__(self, url, client, monkeypatch):
        self.app = q.App("rig")
        self.url = url
        self.store = None
        self.client = client
        self.space = client.namespace(".quorate/app/rig/")
        self.monkeypatch = monkeypatch
        self._stack = contextlib.AsyncExitStack()

    async def start(self, *, remote=True, tapped=False, ttl=PATIENCE):
        """Start the worker, or replace it. With ``remote=False`` the worker itself makes the calls of the test."""
        await self.stop()
        enter = self._stack.enter_async_context
        self.link = await enter(Link())
        options = {"listen": self.link.listen, "advertise": self.link.advertise, "ttl": ttl, "stop_seconds": 1}
        if (tapped or self.store) and os.environ.get("QUORATE_APP_STORE"):
            self.monkeypatch.setattr("quorate.app.worker.storage.open_store", self._open_tapped_store)
        elif tapped or self.store:
            self.store = options["store"] = TappedStore(ClusterStore(self.space))
        self.worker = await enter(self.app.run(self.client, name="w1", **options))
        if remote:
            await enter(self.app.connect(self.client))

    @contextlib.asynccontextmanager
    async def _open_tapped_store(self, *arguments, **options):
        """Tap a store that the worker opens by its URL."""
        self.monkeypatch.setattr("quorate.app.worker.storage.open_store", open_store)
        async with open_store(*arguments, **options) as binding:
            self.store = TappedStore(binding.store)
            yield binding._replace(store=self.store)

    async def stop(self):
        await self._stack.aclose()

    async def begin_hand_over(self):
        """Start a second worker, and wait until the first one has begun to hand its slots over."""
        second = await self._stack.enter_async_context(self.app.run(self.client, name="w2", ttl=PATIENCE))
        await operations.drain(self.space, second.watcher.table, "w1")
        await until(lambda: all(owned.is_moving for owned in self.worker.host.owned.values()))

    async def restart_after(self, seconds):
        """Stop the app, move the wall clock ahead, and start the app again."""
        await self.stop()
        now = time.time
        self.monkeypatch.setattr(time, "time", lambda: now() + seconds)
        await self.start()

    async def count_rows(self, *folders):
        """Return the number of rows in some folders of the store, or in all that hold the data of keys."""
        folders = folders or ("state", "reminders", "timed", "entries")
        return len(await row_keys(self.space, self.worker.store, *folders))

    async def status(self):
        """Return the document of ``quorate app status --json``."""
        result = await asyncio.to_thread(CliRunner().invoke, status, ["rig", "--url", self.url, "--json"])
        return json.loads(result.stdout)["apps"][0]

    async def count_failures(self, word):
        """Return the number of failures in those lines of the status that contain a word."""
        return sum(line["failures"] for line in (await self.status())["failing"] if word in str(line))


@contextlib.contextmanager
def new_node():
    """Yield the URL of a node in this process."""
    config = quorate.RaftConfig(heartbeat_ms=2, election_timeout_min_ms=10, election_timeout_max_ms=20)
    with quorate.Node("alone", listen="127.0.0.1:0", durability="memory", config=config) as node:
        node.wait_ready(PATIENCE)
        yield f"quorate://{node.address}"


def run_with_rig(test, over=None, **arguments):
    """Run ``test(rig, **arguments)`` on a new node, or at the URL ``over``."""

    raised = []

    def note_failed_callback(loop, context):
        if "handle" in context:
            raised.append(context.get("exception"))
        loop.default_exception_handler(context)

    async def main(url, monkeypatch):
        asyncio.get_running_loop().set_exception_handler(note_failed_callback)
        async with quorate.aio.connect(url, timeout=PATIENCE) as client:
            rig = Rig(url, client, monkeypatch)
            try:
                await test(rig, **arguments)
            finally:
                await rig.stop()

    with contextlib.nullcontext(over) if over else new_node() as url, pytest.MonkeyPatch.context() as monkeypatch:
        adjust_pauses(monkeypatch)
        if "monkeypatch" in arguments:  # pytest's own would be undone later, and so put the adjusted pauses back
            arguments["monkeypatch"] = monkeypatch
        asyncio.run(main(url, monkeypatch))
    assert not raised, "a callback of the event loop has raised"


def rigged(test):
    """Turn a coroutine function into a test. Its first parameter receives a :class:`Rig`."""

    @functools.wraps(test)
    def run(**arguments):
        run_with_rig(test, **arguments)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


async def stop_listening(server: asyncio.Server) -> None:
    """Close a server. asyncio would leave a connection open and unserved if it has accepted it a moment ago."""
    try:
        if isinstance(loop := server.get_loop(), asyncio.SelectorEventLoop):
            for listener in server.sockets:
                loop.remove_reader(listener.fileno())
            await asyncio.sleep(0)
    finally:
        server.close()
