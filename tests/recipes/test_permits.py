"""The flows of the permit queue over a real node: acquire, wait, withdraw, release and watch."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Any

import pytest

import quorate
from quorate.client.flow import Pause, run
from quorate.errors import LimitExceeded, LockLost, NoQuorum, NotHappened, Rejected
from quorate.recipes import permits
from quorate.recipes._grant import Grant
from quorate.recipes.context import RecipeContext
from quorate.recipes.grant_watcher import GrantWatcher
from quorate.store import commands
from quorate.store.views import PermitKind, SessionEnd
from recipes.waiting import lock_options, until

LEASE = 60.0


class Locks:
    """Shortcuts for the flows that tests run."""

    def __init__(self, client: quorate.Client) -> None:
        self.context: RecipeContext = client._core
        self.options = lock_options(self.context, lease=LEASE)
        self.name = self.options.name

    def try_acquire(self, timeout: float = 20.0, session: Any = None, **options: Any) -> Grant | None:
        return run(permits.acquire(replace(self.options, **options), timeout, session))

    def acquire(self, timeout: float = 20.0, **options: Any) -> Grant:
        grant = self.try_acquire(timeout, **options)
        assert grant is not None
        return grant

    def release(self, grant: Grant) -> None:
        run(permits.release(self.options, grant, 20.0))

    def queue(self) -> tuple[int, int]:
        permit = run(self.context.backend.permit(self.name, 10, 20.0))
        return (permit.holders, permit.waiters) if permit else (0, 0)


@pytest.fixture
def locks(threads: quorate.Client) -> Locks:
    return Locks(threads)


def test_permit_is_held_until_its_release(locks: Locks) -> None:
    grant = locks.acquire()
    assert grant.held()
    assert 0 < grant.remaining <= LEASE
    assert locks.queue() == (1, 0)
    locks.release(grant)
    assert not grant.held()
    assert locks.queue() == (0, 0)
    assert locks.acquire().token > grant.token


def test_second_release_raises_lock_lost(locks: Locks) -> None:
    grant = locks.acquire()
    locks.release(grant)
    with pytest.raises(LockLost, match="lost before its release: it was released"):
        locks.release(grant)


def test_failed_try_and_timeout_leave_no_waiter(locks: Locks) -> None:
    grant = locks.acquire()
    assert locks.try_acquire(0.0) is None
    assert locks.try_acquire(0.05) is None
    until(lambda: locks.queue() == (1, 0))
    locks.release(grant)
    until(lambda: locks.queue() == (0, 0))


def test_waiter_gets_the_permit_after_its_release(locks: Locks) -> None:
    grant = locks.acquire()
    results: list[Grant] = []
    waiter = threading.Thread(target=lambda: results.append(locks.acquire()))
    waiter.start()
    until(lambda: locks.queue() == (1, 1))
    locks.release(grant)
    waiter.join(20)
    assert results[0].held()
    assert results[0].token > grant.token


def test_interrupted_wait_is_withdrawn(locks: Locks) -> None:
    grant = locks.acquire()
    flow = permits.acquire(locks.options, 60.0)
    answer = next(flow)
    assert not isinstance(answer, Pause)
    flow.send(answer.wait(20.0))
    until(lambda: locks.queue() == (1, 1))
    with pytest.raises(KeyboardInterrupt):
        flow.throw(KeyboardInterrupt())
    until(lambda: locks.queue() == (1, 0))
    locks.release(grant)


def test_name_in_use_as_another_kind_is_refused(locks: Locks) -> None:
    locks.acquire()
    with pytest.raises(Rejected, match="in use as a lock"):
        locks.try_acquire(kind=PermitKind.SEMAPHORE, capacity=2)


@pytest.mark.native
def test_lease_outside_the_clusters_limits_is_refused(locks: Locks) -> None:
    with pytest.raises(LimitExceeded, match="choose a longer lease"):
        locks.try_acquire(lease=0.002)
    with pytest.raises(LimitExceeded, match="SESSION_TTL_MAX_MS"):
        locks.try_acquire(lease=1e6)
    assert locks.queue() == (0, 0)


def test_holder_gets_the_reason_of_a_forced_release(locks: Locks) -> None:
    grant = locks.acquire()
    reasons: list[str] = []
    watcher = GrantWatcher(locks.context, grant, reasons.append).start()
    force_release_all = commands.force_release(locks.name, "deploy", token=grant.token)
    run(locks.context.backend.write(force_release_all, 20.0))
    assert until(lambda: reasons) == ["released by an operator: deploy"]
    assert not grant.held()
    watcher.end()
    with pytest.raises(LockLost, match="deploy"):
        locks.release(grant)


@pytest.mark.native
def test_holder_is_notified_when_its_session_ends(locks: Locks) -> None:
    session = run(locks.context.backend.open_session(LEASE, "", 20.0))
    grant = locks.acquire(session=session)
    reasons: list[str] = []
    GrantWatcher(locks.context, grant, reasons.append).start()
    locks.context.backend._engine().propose(commands.session_end(session.session, SessionEnd.FORCED), 20.0).wait()  # type: ignore[attr-defined]
    until(lambda: reasons)
    assert not grant.held()
    assert len(reasons) == 1


@pytest.mark.parametrize("error", [NotHappened("not sent within the timeout"), NoQuorum("nobody answers")])
def test_wait_that_was_not_sent_in_time_returns_none(locks: Locks, error: NotHappened) -> None:
    flow = permits.acquire(locks.options, 1e-9)
    next(flow)
    if isinstance(error, NoQuorum):
        with pytest.raises(NoQuorum):
            flow.throw(error)
    else:
        with pytest.raises(StopIteration) as end:
            flow.throw(error)
        assert end.value.value is None
