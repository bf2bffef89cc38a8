"""The guarantees of locks, one per test. The docstring states the guarantee."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.errors import LockLost, NodeFailed, NotHappened, Rejected, SessionLost
from quorate.recipes import permits
from quorate.recipes._grant import Grant
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.store import Store, commands
from quorate.store.views import Limit, Status
from quorate.testing.flows import FlowClient, FlowRig, FlowTask
from recipes.waiting import end_session, lock_options, queue_of, until

DOCUMENTS = Path(__file__).parents[2] / "docs"


def start_acquiring(client: FlowClient, timeout: float = 100.0) -> FlowTask[Grant | None]:
    flow = permits.acquire(lock_options(client), timeout)
    return client.rig.spawn(flow, client)


def acquire(client: FlowClient) -> Grant:
    task = start_acquiring(client)
    client.rig.drive(lambda: task.done)
    assert task.value is not None
    return task.value


def release(client: FlowClient, grant: Grant) -> None:
    client.rig.run(permits.release(lock_options(client), grant, 5.0), client)


def test_tokens_increase_over_deletion_snapshot_and_restore() -> None:
    """The token is the log index of the grant. It increases over the lock's deletion, a snapshot and a restore."""
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        first = acquire(a)
        assert first.token == rig.index
        waiting = start_acquiring(b)
        rig.settle()
        release(a, first)
        rig.settle()
        assert waiting.value is not None
        assert waiting.value.token == rig.index  # the index of the release that caused the grant
        rig.apply(commands.set_limits({int(Limit.IDLE_PERMITS): 0}))
        release(b, waiting.value)
        assert rig.store.reader.permit(b"lock") is None  # the store has forgotten the name
        third = acquire(a)
        assert third.token > waiting.value.token
        with rig.store.snapshot() as snapshot:
            saved = b"".join(snapshot)
        rig.store = Store.restore([saved])  # type: ignore[misc]
        rig.store.rebase(rig.index + 1000)
        rig.index = rig.store.applied_index
        assert rig.run(a.backend.permit(b"lock", 10, 5.0), a).token == third.token
        release(a, third)
        assert acquire(b).token > third.token


def test_repeated_acquisition_returns_the_same_token(threads: quorate.Client) -> None:
    """A lock's identity is (session, acquisition), never a thread, and a repeated request is idempotent."""
    core = threads._core
    session = core.backend.pooled(60.0)
    command = commands.acquire(core.prefix + b"x", session=1, acquisition=1 << 60)
    answers = [quorate.store.views.Result.decode(session.submit(command, 20.0).wait()[1]) for _ in range(3)]
    assert {answer.number for answer in answers} == {answers[0].revision}
    session.submit(commands.release(session=1, acquisition=1 << 60), 20.0).wait()
    lock = threads.lock("x")
    lock.acquire()
    # The grant does not belong to a thread.
    elsewhere = threading.Thread(target=lock.release, kwargs={"token": lock.token})
    elsewhere.start()
    elsewhere.join(20)
    assert not lock.held
    assert lock.holders() == []


def test_stale_token_is_rejected_and_the_documents_show_the_check(threads: quorate.Client) -> None:
    """Writes to the cluster can check the token (if_fence=). For other resources the documents show the check, and say
    that without one every lock is advisory."""
    with threads.lock("x") as lock:
        threads.put("k", b"1", if_fence=("x", lock.token))
        with pytest.raises(Rejected):
            threads.put("k", b"2", if_fence=("x", lock.token + 1))
    text = (DOCUMENTS / "reference" / "locks.md").read_text(encoding="utf-8")
    assert "fence <= " in text
    assert "Without this check, a holder that was paused can still write" in " ".join(text.split())


def test_holder_loses_the_lock_first_and_ignores_the_wall_clock(
    threads: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client's deadline is the time before the renewal was sent, plus ttl, minus a margin, without a wall clock."""
    with threads.lock("x", lease=20.0) as lock:
        assert 0 < lock.remaining <= 0.9 * 20.0
        monkeypatch.setattr(time, "time", lambda: 4e9)
        monkeypatch.setattr(time, "time_ns", lambda: 4 * 10**18)
        assert lock.held
        assert 0 < lock.remaining <= 0.9 * 20.0
        other = threads.lock("x")
        assert not other.acquire(0)
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        times: list[float] = []
        GrantWatcher(a, grant, lambda why: times.append(rig.now)).start()
        a.cut()
        begin = rig.now
        rig.drive(lambda: a.lanes[0].ended)
        assert times[0] < rig.now == pytest.approx(begin + 10.0)


def test_expiry_and_grant_are_log_entries() -> None:
    """The state at the time when an entry is applied decides, never a timer. Renewals are not logged."""
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        acquire(a)
        waiting = start_acquiring(b)
        rig.settle()
        a.stop()
        before = rig.index
        for _ in range(9):
            rig.advance(1.0)  # the session of b is renewed meanwhile
        assert rig.index == before
        assert not waiting.done
        rig.advance(2.0)
        assert rig.index == before + 1  # one entry ends the session and grants the lock to b
        rig.settle()
        assert waiting.value is not None
        assert waiting.value.token == rig.index


# "A new leader gives every session a full TTL" needs a cluster: see `tests/node/test_sessions.py`,
# test_new_leader_gives_sessions_their_full_time_to_live, and for a held lock `test_lock_processes.py`.


def test_session_is_checked_again_after_a_wait() -> None:
    """After waiting for a lock, the session is checked again before "acquired" is returned."""
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        held = acquire(a)
        waiting = start_acquiring(b)
        rig.settle()
        rig.spawn(permits.release(lock_options(a), held, 5.0), a)
        a.lanes[0].deliver()  # b gets the lock, and is stopped before it gets the answer
        b.stop()
        rig.advance(9.5)
        b.go_on()
        while not waiting.done and any("a question" in name or "goes on" in name for name, _ in rig.enabled()):
            next(act for name, act in rig.enabled() if "a question" in name or "goes on" in name)()
        assert not waiting.done  # b waits again, in another session
        rig.drive(lambda: waiting.done)
        assert waiting.value is not None
        assert waiting.value.held()
        assert len(b.lanes) == 2


def test_doubt_and_loss_are_reported_before_the_cluster_ends_the_session() -> None:
    """An overdue renewal calls on_suspect. After the local deadline the lock is lost, before the cluster expires it."""
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        steps: list[str] = []
        GrantWatcher(a, grant, lambda why: steps.append("lost"), lambda: steps.append("in doubt")).start()
        a.cut()
        assert steps == ["in doubt"]
        rig.advance(9.1)
        assert steps == ["in doubt", "lost"]
        assert not a.lanes[0].ended
        release = rig.spawn(permits.release(lock_options(a), grant, 5.0), a)
        rig.settle()
        assert isinstance(release.error, LockLost)


def test_failed_enter_raises_and_release_by_another_handle_is_rejected(
    threads: quorate.Client,
) -> None:
    """`__enter__` raises if it fails, and `release()` rejects callers that do not hold the lock."""
    first, second = threads.lock("x"), threads.lock("x", timeout=0.01)
    entered = False
    with first:
        try:
            with second:
                entered = True
        except NotHappened:
            pass
        with pytest.raises(Rejected):
            second.release()
    assert not entered


def test_every_write_is_applied_once() -> None:
    """Every write carries (session, number) and is applied once. An unknown outcome is Indeterminate."""
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        (session,) = a.lanes
        release = rig.spawn(permits.release(lock_options(a), grant, 1.0), a)
        session.deliver()
        rig.advance(1.5)  # the answer is late
        rig.settle()
        assert isinstance(release.error, quorate.Indeterminate)
        assert rig.store.reader.permit(b"lock").holders == 0  # type: ignore[union-attr]
        again = bytearray(commands.release(session=session.session, acquisition=grant.acquisition, number=2, mark=1))
        assert rig.apply(bytes(again)).status in (Status.OK, Status.BELOW_MARK)  # the retained answer, or none


def test_minority_grants_nothing() -> None:
    """A minority refuses writes and linearizable reads. `test_lock_processes.py` shows it with real nodes."""
    with FlowRig() as rig:
        a = rig.client("a")
        a.lane(10.0)
        a.backend.pooled(10.0)
        a.cut()
        task = start_acquiring(a, timeout=1.0)
        rig.drive(lambda: task.done)
        assert isinstance(task.error, NotHappened)
        assert rig.store.reader.permit(b"lock") is None


def test_timed_out_waiter_leaves_nothing(threads: quorate.Client) -> None:
    """Other kinds of cancellation are in `test_lock_cancellations.py` and `test_lock_histories.py`."""
    with threads.lock("x"):
        assert not threads.lock("x").acquire(0.01)
        until(lambda: not threads.lock("x").waiters())


@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
@pytest.mark.parametrize("way", ["embedded", "remote"])
def test_forked_child_cannot_use_the_parents_locks(one_node: quorate.Node, way: str) -> None:
    """After `fork` the child's handles are invalid and raise an error."""
    client = one_node.client() if way == "embedded" else quorate.connect(url_of(one_node))
    with client:
        lock = client.lock(f"forked-{way}", max_hold=None)
        with lock:
            child = os.fork()
            if child == 0:
                code = 1
                try:
                    code = 2
                    assert not lock.held
                    assert lock.remaining == 0
                    code = 3
                    with pytest.raises((NodeFailed, SessionLost)):
                        lock.release()
                    code = 4
                    for use in (client.lock("another").acquire, lock.holders):
                        if way == "embedded":  # the child has no node
                            with pytest.raises(NodeFailed):
                                use()
                        else:
                            assert use()
                        code += 1
                finally:
                    os._exit(code)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 6
            assert lock.held


def test_asyncio_block_is_cancelled_at_max_hold(one_node: quorate.Node) -> None:
    """A loss cancels the body of `async with`. More cases are in `test_lock_in_asyncio.py`."""

    async def test() -> Any:
        client = await quorate.aio.connect(url_of(one_node))
        async with client, client.lock("expired", max_hold=0.2):
            await asyncio.sleep(60)

    with pytest.raises(LockLost):
        asyncio.run(test())


def test_session_that_the_cluster_ended_is_noticed(threads: quorate.Client) -> None:
    reasons: list[str] = []
    lock = threads.lock("x", lease=61.0, on_lost=reasons.append)
    lock.acquire()
    end_session(threads, 61.0)
    until(lambda: reasons)
    assert not lock.held
    assert queue_of(threads, "x") == (0, 0)
