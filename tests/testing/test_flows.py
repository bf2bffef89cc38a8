"""``FlowRig``: late answers, lost sessions, paused and disconnected clients, and cancellation at every wait."""

from __future__ import annotations

import time
from typing import Any

import pytest

from quorate.errors import NoQuorum, QuorateError, RequestTimeout, SessionLost
from quorate.recipes import permits
from quorate.recipes._grant import Grant
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.store import commands
from quorate.testing.flows import Cancelled, FlowClient, FlowRig, FlowTask
from recipes.waiting import lock_options


def acquire(client: FlowClient, timeout: float = 100.0, **options: Any) -> FlowTask[Grant | None]:
    flow = permits.acquire(lock_options(client), timeout, **options)
    return client.rig.spawn(flow, client, "acquires the lock")


def holders_and_waiters(rig: FlowRig) -> tuple[int, int]:
    permit = rig.store.reader.permit(b"lock")
    return (permit.holders, permit.waiters) if permit else (0, 0)


def test_a_released_lock_goes_to_the_next_waiter() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        first = acquire(a)
        rig.settle()
        second = acquire(b)
        rig.settle()
        assert first.value is not None
        assert not second.done
        assert holders_and_waiters(rig) == (1, 1)
        rig.run(permits.release(lock_options(a), first.value, 5.0), a)
        rig.settle()
        assert second.value is not None
        assert second.value.token > first.value.token


def test_flows_see_simulated_time_until_the_rig_ends() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        acquire(a)
        before = time.monotonic()
        waiting = acquire(b, timeout=50.0)
        start = rig.now
        rig.drive(lambda: waiting.done)
        assert waiting.value is None
        assert rig.now == pytest.approx(start + 50.0)
        rig.settle()
        assert holders_and_waiters(rig) == (1, 0)
    assert time.monotonic() - before < 30
    assert permits.time is time  # type: ignore[attr-defined]


def test_a_client_without_an_answer_does_not_know_that_its_command_was_applied() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        task = acquire(a, timeout=1.0)
        (session,) = a.lanes
        session.deliver()
        assert holders_and_waiters(rig) == (1, 0)
        session.tell = lambda: None  # type: ignore[method-assign]
        write = rig.spawn(a.backend.write(commands.put("k", b"v"), 1.0, session), a)
        session.deliver()
        rig.advance(2.0)
        write.resume()
        with pytest.raises(RequestTimeout):
            _ = write.value
        assert not task.done


def test_a_session_is_lost_to_a_client_before_the_cluster_ends_it() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        grant = rig.run(permits.acquire(lock_options(a), 5.0), a)
        assert grant is not None
        lost: list[str] = []
        suspended: list[float] = []
        GrantWatcher(a, grant, lost.append, lambda: suspended.append(rig.now)).start()
        a.cut()
        assert suspended
        rig.advance(8.9)
        assert grant.held()
        rig.advance(0.2)
        assert lost
        assert holders_and_waiters(rig) == (1, 0)
        rig.advance(1.0)
        assert holders_and_waiters(rig) == (0, 0)


def test_a_paused_client_sees_the_end_of_its_lease_by_its_clock() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        grant = rig.run(permits.acquire(lock_options(a), 5.0), a)
        assert grant is not None
        lost: list[str] = []
        GrantWatcher(a, grant, lost.append).start()
        a.stop()
        waiting = acquire(b)
        rig.drive(lambda: waiting.done)
        assert waiting.value is not None
        assert not grant.held()
        assert lost == []
        a.go_on()
        rig.settle()
        assert lost
        with pytest.raises(SessionLost):
            rig.run(permits.release(lock_options(a), grant, 5.0), a)


def test_a_killed_client_loses_its_lock_at_once_or_after_its_lease() -> None:
    for seen in (True, False):
        with FlowRig() as rig:
            a, b = rig.client("a"), rig.client("b")
            acquire(a)
            rig.settle()
            waiting = acquire(b)
            start = rig.now
            a.crash(seen=seen)
            rig.drive(lambda task=waiting: task.done)  # type: ignore[misc]
            assert waiting.value is not None
            assert rig.now - start == (0 if seen else pytest.approx(10.0))


def test_a_cancelled_acquisition_leaves_no_waiter() -> None:
    for steps in range(20):
        with FlowRig() as rig:
            a, b = rig.client("a"), rig.client("b")
            holder = acquire(a)
            rig.settle()
            task = acquire(b)
            for _ in range(steps):
                rig.step(lambda count: count - 1)
            task.cancel()
            rig.settle()
            assert isinstance(task.error, Cancelled)
            assert holders_and_waiters(rig) == (1, 0)
            assert holder.value is not None
            rig.run(permits.release(lock_options(a), holder.value, 5.0), a)
            assert holders_and_waiters(rig) == (0, 0)


def test_a_disconnected_client_gets_no_quorum_and_writes_nothing() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        session = a.lane(10.0)
        a.cut()
        write = rig.spawn(a.backend.write(commands.put("k", b"v"), 1.0, session), a)
        rig.drive(lambda: write.done)
        assert isinstance(write.error, NoQuorum)
        a.heal()
        assert rig.run(a.backend.get(b"k", False, 5.0), a) is None


def test_an_unexpected_error_of_a_flow_is_raised_at_the_end() -> None:
    def broken() -> Any:
        raise ZeroDivisionError
        yield

    with pytest.raises(ZeroDivisionError), FlowRig() as rig:
        rig.spawn(broken(), rig.client())
    assert not issubclass(ZeroDivisionError, QuorateError)
