"""Rare events for waiters and holders of permits, simulated one step at a time."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.errors import Indeterminate, LockLost, NotHappened, Overloaded, Rejected
from quorate.recipes import inspection, permits
from quorate.recipes._grant import Grant
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.store import commands
from quorate.testing.flows import FlowClient, FlowRig, FlowTask
from recipes.waiting import lock_options


def start_acquiring(client: FlowClient, timeout: float = 100.0) -> FlowTask[Grant | None]:
    flow = permits.acquire(lock_options(client), timeout)
    return client.rig.spawn(flow, client)


def acquire(client: FlowClient) -> Grant:
    task = start_acquiring(client)
    client.rig.drive(lambda: task.done)
    assert task.value is not None
    return task.value


def holders_and_waiters(rig: FlowRig) -> tuple[int, int]:
    permit = rig.store.reader.permit(b"lock")
    return (permit.holders, permit.waiters) if permit else (0, 0)


def pass_time(rig: FlowRig, seconds: float) -> None:
    """Let time pass in small steps, and process all events."""
    end = rig.now + seconds
    while rig.now < end:
        rig.advance(min(0.25, end - rig.now))
        rig.settle()


def test_overdue_renewals_call_on_suspect_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        doubts: list[float] = []
        hold = GrantWatcher(a, grant, pytest.fail, lambda: doubts.append(rig.now)).start()
        pass_time(rig, 20.0)
        assert doubts == []
        for times in (1, 2):
            with monkeypatch.context() as silent:  # the connection hangs without an error
                silent.setattr(rig, "_is_renewed", lambda session: False)
                pass_time(rig, 7.0)
            assert len(doubts) == times
            assert grant.held()
            pass_time(rig, 5.0)
        hold.end()
        pass_time(rig, 5.0)
        assert a.timers == [] or all(timer.call is None for timer in a.timers)


def test_watch_of_a_hold_continues_after_its_history_was_compacted() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        reasons: list[str] = []
        GrantWatcher(a, grant, reasons.append).start()
        for number in range(5):
            rig.apply(commands.put(f"k{number}", b"v"))
        rig.apply(commands.compact_history(rig.index))
        pass_time(rig, 2.0)
        assert reasons == []
        assert grant.held()
        rig.apply(commands.force_release(b"lock", b"deploy"))
        pass_time(rig, 1.0)
        assert reasons == ["released by an operator: deploy"]


def test_forced_release_in_compacted_history_is_noticed() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        reasons: list[str] = []
        GrantWatcher(a, grant, reasons.append).start()
        rig.apply(commands.force_release(b"lock", b""))
        rig.apply(commands.put(b"k", b"v"))
        rig.apply(commands.compact_history(rig.index))
        pass_time(rig, 2.0)
        assert reasons == ["released by an operator: no reason given"]


def test_withdrawal_is_repeated_while_the_queue_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        acquire(a)
        waiting = start_acquiring(b)
        rig.settle()
        (session,) = b.lanes
        refusals = iter([Overloaded("full"), Overloaded("full"), NotHappened("no")])
        submit = session.submit

        def crowded(command: bytes, timeout: float) -> Any:
            refusal = next(refusals, None)
            if isinstance(refusal, Overloaded):
                raise refusal
            answer = submit(command, timeout)
            if refusal is not None:
                session.line.remove(answer)
                answer.tell(error=refusal)
            return answer

        monkeypatch.setattr(session, "submit", crowded)
        waiting.cancel()
        rig.settle()
        assert holders_and_waiters(rig) == (1, 1)
        pass_time(rig, 1.0)
        assert holders_and_waiters(rig) == (1, 0)
        assert next(refusals, None) is None


def test_release_without_a_cluster_happens_when_it_is_back() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        grant = acquire(a)
        a.cut()
        release = rig.spawn(permits.release(lock_options(a), grant, 1.0), a)
        rig.drive(lambda: release.done)
        assert isinstance(release.error, NotHappened)
        assert not grant.held()
        assert holders_and_waiters(rig) == (1, 0)
        a.heal()
        rig.settle()
        assert holders_and_waiters(rig) == (0, 0)
        again = rig.spawn(permits.release(lock_options(a), grant, 1.0), a)
        rig.settle()
        assert isinstance(again.error, LockLost)


def test_waiter_keeps_waiting_while_no_node_is_reachable() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        grant = acquire(a)
        waiting = start_acquiring(b)
        rig.settle()
        b.cut()
        rig.advance(3.0)  # the request is lost
        rig.settle()
        assert not waiting.done
        b.heal()
        release = rig.spawn(permits.release(lock_options(a), grant, 5.0), a)
        rig.drive(lambda: waiting.done and release.done)
        assert waiting.value is not None
        assert waiting.value.held()


def test_grant_that_was_released_before_its_waiter_knew_raises_lock_lost() -> None:
    with FlowRig() as rig:
        a, b = rig.client("a"), rig.client("b")
        grant = acquire(a)
        waiting = start_acquiring(b)
        rig.settle()
        rig.spawn(permits.release(lock_options(a), grant, 5.0), a)
        a.lanes[0].deliver()
        rig.apply(commands.force_release(b"lock", b"deploy"))
        rig.drive(lambda: waiting.done)
        assert isinstance(waiting.error, LockLost)
        assert "deploy" in str(waiting.error)
        rig.settle()
        assert holders_and_waiters(rig) == (0, 0)


def test_unanswered_acquisition_is_withdrawn() -> None:
    with FlowRig() as rig:
        a = rig.client("a")
        for timeout in (1.0, 0.0):
            flow = permits.acquire(lock_options(a), timeout)
            task = rig.spawn(flow, a)
            a.lanes[0].deliver()
            rig.advance(6.0)
            rig.settle()
            assert (task.error is None) == (timeout > 0)
            assert timeout or isinstance(task.error, Indeterminate)
            assert holders_and_waiters(rig) == (0, 0)


def test_operators_see_labels_and_give_a_reason() -> None:
    with FlowRig() as rig:
        a, b, operator = rig.client("a"), rig.client("b"), rig.client("operator")
        grant = acquire(a)
        start_acquiring(b)
        rig.settle()
        claims = rig.run(inspection.claims(operator, b"lock", 5.0), operator)
        assert [(claim.label, claim.waiting, claim.token) for claim in claims] == [
            ("a", False, grant.token),
            ("b", True, 0),
        ]
        assert str(claims[0]).startswith(f"'a', session {grant.client_session.session}, holding since ")
        force = inspection.force_release(lock_options(operator), "deploy", grant.token, 5.0)
        assert rig.run(force, operator) == 1
        again = rig.spawn(inspection.force_release(lock_options(operator), "deploy", grant.token, 5.0), operator)
        rig.settle()
        assert isinstance(again.error, Rejected)
