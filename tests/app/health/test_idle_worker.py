"""The periodic work of an idle worker rests, and resumes when it is needed."""

import asyncio
import time
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from quorate import Unreachable
from quorate.app.core._core import Deadlines
from quorate.app.core.records.wire import Call
from quorate.app.health import checks, monitor
from quorate.app.placement.table import WORKERS, Worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.transport.peers import Peers
from quorate.app.transport.server import Server


@pytest.mark.parametrize("has_answer", [True, False])
@in_event_loop
async def test_silent_worker_is_noticed_after_the_ticks_have_stopped(has_answer, monkeypatch):
    monkeypatch.setattr("quorate.app.transport.peers.TICK_SECONDS", 0.005)
    monkeypatch.setattr(Peers, "_replace_if_stuck", AsyncMock())
    server = Server("app", b"secret", lambda connection: Mock())
    peers = Peers("app", "caller", b"secret", Deadlines(asyncio.get_running_loop()))
    peer = await peers.connect("worker", await server.start("127.0.0.1:0"))
    await until(lambda: peers._ticker.cancelled(), True)
    call = Call(0, "Cart", b"", 0, 0, 0.0, b"")
    if has_answer:
        peer.ask(call, time.monotonic() + PATIENCE)
    else:
        peer.tell(call)
    await until(lambda: peer.is_silent, True)
    await peers.close()
    await server.stop()


@in_event_loop
async def test_probe_rests_until_its_neighbor_changes_or_fails():
    def join(name):
        watcher.table.put((WORKERS + name).encode(), msgspec.json.encode(Worker(name, "", "")), 1, 1, 1)
        watcher._wake()
        return probe.wake.is_set()

    watcher, peers = TableWatcher(Mock()), Mock(encryption=None, tunnel=None, probe=AsyncMock(return_value=False))
    probe = checks.ReachabilityProbe(watcher, peers, Mock(), AsyncMock())
    join("c")
    assert await probe.probe("a") > checks.PROBE_SECONDS
    assert [join("d"), join("b")] == [False, True]
    peers.probe.side_effect = Unreachable("no answer")
    assert await probe.probe("a") == checks.PROBE_SECONDS


@in_event_loop
async def test_monitor_rests_until_the_first_scrape():
    app = q.App("idle")

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        async def add(self) -> None: ...

    async with quorate.aio.local() as client, app.run(client) as worker:
        await until(lambda: worker.monitor.update(worker.name) > monitor.TICK_SECONDS, True)
        worker.monitor.wake = asyncio.Event()
        assert await asyncio.to_thread(worker.monitor.scrape) is not None
        await worker.monitor.wake.wait()
        assert worker.monitor.update(worker.name) == monitor.TICK_SECONDS
