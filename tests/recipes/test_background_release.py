"""``client.lock(..., background_release=True)``: leaving the block queues the release and returns."""

import asyncio
import gc
import os
import queue
import subprocess
import sys
import threading
import time
import weakref

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.api.core import Core
from quorate.errors import LockLost, Rejected
from quorate.recipes import grant_watcher, permits, release_queue
from quorate.testing.flows import FlowRig
from recipes.waiting import ThreadCall, end_session, force_release_all, lock_options, queue_of, until


@pytest.fixture
def unwatched(monkeypatch):
    """Let only the answer to a release show that a lock was taken away."""
    monkeypatch.setattr(grant_watcher, "YOUNG_SECONDS", 600.0)


@pytest.fixture
def no_timer(monkeypatch):
    monkeypatch.setattr(release_queue, "CHECK_SECONDS", 600.0)


@pytest.fixture
def rig():
    with FlowRig() as rig:
        yield rig


def client_on(rig):
    """Return a simulated process and its client. The rig applies a command only while someone waits."""
    process = rig.client()
    return process, quorate.Client(Core(process.backend))


def is_held(rig, name=b"x"):
    permit = rig.store.reader.permit(name)
    return permit is not None and permit.holders > 0


def test_block_ends_before_the_release_is_applied(rig):
    _, client = client_on(rig)
    with client.lock("x", background_release=True) as lock:
        pass
    assert not lock.held
    assert is_held(rig)
    with pytest.raises(Rejected, match="not held"):
        lock.release()
    rig.settle()
    assert not is_held(rig)


def test_acquisition_in_another_session_does_not_overtake_the_release(rig):
    process, client = client_on(rig)
    process.backend.pooled(10.0)  # the rig serves this older session first
    with client.lock("x", lease=30.0, background_release=True):
        pass
    assert is_held(rig)
    assert rig.run(permits.acquire(lock_options(client._core, "x"), 0.0), process) is not None


def test_release_has_no_timeout_and_survives_a_partition(rig):
    process, client = client_on(rig)
    losses = []
    lock = client.lock("x", lease=60.0, background_release=True, on_lost=losses.append)
    lock.acquire()
    process.cut()
    lock.release(timeout=0.1)
    rig.advance(30.0)
    rig.settle()
    assert is_held(rig)
    process.heal()
    rig.drive(lambda: not client._core.releases._releases)
    assert not is_held(rig)
    assert losses == []


def test_session_that_is_lost_before_the_answer_is_reported(rig):
    process, client = client_on(rig)
    losses = queue.SimpleQueue()
    with client.lock("x", background_release=True, on_lost=losses.put):
        process.cut()
    rig.drive(lambda: not client._core.releases._releases)
    assert "no renewal" in losses.get(timeout=20)


def test_wait_for_releases_ends_after_the_timeout_of_the_client(rig):
    process, client = client_on(rig)
    with client.lock("x", lease=60.0, background_release=True):
        process.cut()
    start = rig.now
    client._core.releases.drain()
    assert rig.now - start == pytest.approx(5.0)
    assert is_held(rig)


@pytest.mark.parametrize("options", [{}, {"lease": 20.0}, {"max_hold": 60.0}, {"reentrant": True}], ids=str)
def test_next_acquisition_finds_the_lock_released(client, options):
    first = client.lock("x", background_release=True)
    second = client.lock("x", background_release=True, **options)
    tokens = []
    for lock in (first, first, second, second, first, second, client.lock("x")) * 3:
        assert lock.acquire(0)
        tokens.append(lock.token)
        lock.release(token=lock.token)
    assert tokens == sorted(set(tokens))


def test_waiter_gets_the_lock_although_no_request_follows(threads, no_timer):
    other = threads.lock("x", lease=20.0)
    with threads.lock("x", background_release=True):
        waiter = ThreadCall(lambda: other.acquire(20))
        until(lambda: queue_of(threads, "x") == (1, 1))
    assert waiter.result()
    other.release()


def test_threads_exclude_each_other(threads):
    lock = threads.lock("x", background_release=True, timeout=30)
    inside, tokens = [], []

    def work():
        for _ in range(20):
            with lock:
                inside.append(1)
                tokens.append((lock.token, len(inside)))
                inside.pop()

    for call in [ThreadCall(work) for _ in range(4)]:
        call.result()
    assert tokens == sorted(set(tokens))
    assert [count for _, count in tokens] == [1] * 80


def test_loss_that_the_release_reveals_goes_to_on_lost(client, unwatched):
    losses = queue.SimpleQueue()
    lock = client.lock("x", background_release=True, on_lost=losses.put)
    lock.acquire()
    force_release_all(client, "x", "maintenance")
    lock.release()
    reason = losses.get(timeout=20)
    assert "maintenance" in reason or client.capabilities.service != "quorate"


def test_loss_without_on_lost_is_logged(threads, unwatched, caplog):
    with threads.lock("x", background_release=True):
        force_release_all(threads, "x", "maintenance")
    until(lambda: "the lock 'x' was lost before its release" in caplog.text)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


def test_known_loss_still_raises(threads):
    losses = queue.SimpleQueue()
    lock = threads.lock("x", background_release=True, on_lost=losses.put)
    lock.acquire()
    end_session(threads)
    assert losses.get(timeout=20)
    with pytest.raises(LockLost):
        lock.release()
    assert losses.empty()


def test_close_waits_for_the_answer(one_node, threads, unwatched, no_timer):
    reported = threading.Event()
    name = threads._core.prefix + b"x"
    with quorate.connect(url_of(one_node)) as client:
        with client.lock(name, background_release=True, on_lost=lambda reason: reported.set()):
            force_release_all(threads, "x", "maintenance")
        with client.lock(name + b"2", background_release=True):
            pass
    assert client._core.releases._releases == []
    assert reported.wait(20)
    assert queue_of(threads, "x2") == (0, 0)


def test_stopping_an_embedded_node_waits_for_the_release(tmp_path, no_timer):
    with quorate.Node("a", data_dir=tmp_path) as node:
        node.wait_ready(30)
        with node.client().lock("x", lease=600.0, background_release=True):
            pass
    with quorate.Node("a", data_dir=tmp_path) as node, node.client() as client:
        node.wait_ready(30)
        assert client.lock("x").holders() == []


def test_canceled_task_releases_the_lock(one_node, threads):
    name = threads._core.prefix + b"x"

    async def main():
        async with quorate.aio.connect(url_of(one_node)) as client:
            lock = client.lock(name, background_release=True)
            entered = asyncio.Event()

            async def hold():
                async with lock:
                    entered.set()
                    await asyncio.Event().wait()

            task = asyncio.ensure_future(hold())
            await entered.wait()
            task.cancel()
            await asyncio.wait([task])
            return task.cancelled(), await lock.acquire(0)

    assert asyncio.run(main()) == (True, True)


def test_late_loss_does_not_cancel_the_task(one_node, threads, unwatched):
    name = threads._core.prefix + b"x"

    async def main():
        async with quorate.aio.connect(url_of(one_node)) as client:
            losses = asyncio.Queue()
            async with client.lock(name, background_release=True, on_lost=losses.put):
                force_release_all(threads, "x", "maintenance")
            return await asyncio.wait_for(losses.get(), 20)

    assert asyncio.run(main())


def test_dropped_client_releases_the_lock_and_is_collected(one_node, threads):
    client = quorate.connect(url_of(one_node))
    backend = weakref.ref(client._core.backend)
    with client.lock(threads._core.prefix + b"x", lease=30.0, background_release=True):
        pass
    del client
    assert threads.lock("x").acquire(20)
    until(lambda: (gc.collect(), backend())[1] is None)


EXITING = """
import sys, quorate
from quorate.recipes import release_queue

release_queue.CHECK_SECONDS = 600.0
client = quorate.connect(sys.argv[1])
with client.lock(sys.argv[2], lease=30.0, background_release=True):
    pass
import atexit
atexit._run_exitfuncs()
print(len(client._core.releases._releases))
"""


def test_exit_without_close_waits_for_the_release(one_node, threads):
    name = threads._core.prefix.decode() + "x"
    command = [sys.executable, "-c", EXITING, url_of(one_node), name]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert (ended.stdout, ended.stderr) == ("0\n", "")
    assert queue_of(threads, "x") == (0, 0)


def test_forked_child_leaves_the_release_to_its_parent(one_node, threads, unwatched, no_timer):
    name = threads._core.prefix + b"x"
    losses = queue.SimpleQueue()
    with quorate.connect(url_of(one_node)) as client:
        lock = client.lock(name, background_release=True, on_lost=losses.put)
        with lock:
            force_release_all(threads, "x", "maintenance")
        child = os.fork()
        if child == 0:
            status = 1
            try:
                inherited = len(client._core.releases._releases)
                with lock:
                    pass
                client.close()
                status = inherited + losses.qsize()
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
    assert losses.get(timeout=20)
    assert queue_of(threads, "x") == (0, 0)


@pytest.mark.native
@pytest.mark.parametrize("background_release", [False, True])
def test_uncontended_lock_leaves_no_garbage_and_wakes_no_thread(
    threads, background_release, unwatched, no_timer, monkeypatch
):
    background = threads._core.backend.background
    background.at(time.monotonic() + 300, lambda: None)  # the loop will look before any later timer
    until(lambda: background._timers)
    lock = threads.lock("x", background_release=background_release)
    with lock:
        pass
    wake_ups, timers = [], set(background._fresh)
    monkeypatch.setattr(background, "_soon", wake_ups.append)
    while gc.collect():  # the garbage of earlier tests may take several passes
        pass
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        for _ in range(50):
            with lock:
                pass
        gc.collect()
        garbage = {type(item).__name__ for item in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    assert not garbage & {"Acquisition", "GrantWatcher", "Grant", "_Release"}
    assert wake_ups == []
    assert set(background._fresh) <= timers
    assert len(threads._core.releases._releases) <= 1
