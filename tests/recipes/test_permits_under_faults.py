"""Read-write locks, semaphores, elections and sticky locks over a simulated cluster with faults: holders exclude each
other.

After every command and step, a judge compares the grants of the cluster with what each client believes to hold. No
client believes wrongly, so the exclusive grants of the cluster are exclusive for the clients too.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from effort import effort
from quorate.errors import Indeterminate, NotHappened, QuorateError, SessionLost
from quorate.recipes import permits
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.election import LeaderObserver
from quorate.recipes.options import permit_options
from quorate.recipes.rwlock import _rwlock_options, _side
from quorate.recipes.sticky import StickyHolders
from quorate.store import commands
from quorate.store.views import RWLOCK_CAPACITY, Acquisition, Limit, PermitKind
from quorate.testing.flows import Cancelled, FlowClient, FlowRig, FlowTask
from recipes.storm import Storm, seeded
from recipes.waiting import AT_ONCE, lock_options

NAME = b"it"
SEEDS = effort(25)
LEASE = 2.0
"""Short enough that some sessions are lost."""
EXPECTED = (NotHappened, Indeterminate, SessionLost, Cancelled)


class Judge:
    """Checks the grants of the cluster and their order."""

    def __init__(self, rig: FlowRig, capacity: int) -> None:
        self.rig, self.capacity = rig, capacity
        self.waiting: dict[tuple[int, int], int] = {}  # each waiter, with the revision since which it waits
        self.granted: dict[tuple[int, int], int] = {}  # every grant so far, with its token
        self.last = 0
        rig.on_apply = self.applied

    def queue(self) -> tuple[Acquisition, ...]:
        permit = self.rig.store.reader.permit(NAME, 100)
        return permit.queue if permit is not None else ()

    def applied(self, command: bytes, result: Any) -> None:
        queue = self.queue()
        holders = [waiter for waiter in queue if waiter.token]
        assert sum(holder.units for holder in holders) <= self.capacity, "more units are held than exist"
        waiters = [waiter for waiter in queue if not waiter.token]
        if waiters:
            head = waiters[0]
            assert head.queued_at == min(waiter.queued_at for waiter in waiters)
            assert head.units + sum(holder.units for holder in holders) > self.capacity, (
                "a waiter was not granted free units"
            )
        for holder in holders:
            owner = (holder.session, holder.acquisition)
            if owner in self.granted:
                assert self.granted[owner] == holder.token, "the token of a grant changed"
                continue
            assert holder.token == self.rig.index > self.last or holder.units < self.capacity
            overtaken = [
                when for other, when in self.waiting.items() if other != owner and self.is_waiting(other, waiters)
            ]
            assert all(holder.queued_at < when for when in overtaken), "a waiter was overtaken"
            self.granted[owner] = holder.token
            self.last = max(self.last, holder.token)
        self.waiting = {(waiter.session, waiter.acquisition): waiter.queued_at for waiter in waiters}

    @staticmethod
    def is_waiting(owner: tuple[int, int], waiters: list[Acquisition]) -> bool:
        return any((waiter.session, waiter.acquisition) == owner for waiter in waiters)

    def check_belief(self, grant: Any) -> None:
        """Check a grant that a client believes to hold."""
        holders = {(waiter.session, waiter.acquisition): waiter.token for waiter in self.queue() if waiter.token}
        owner = (grant.client_session.session, grant.acquisition)
        assert holders.get(owner) == grant.token, "a client believes to hold a grant that it does not hold"


class HolderRun:
    """A run of clients that acquire and release. ``make(client, random)`` returns a new handle for a client."""

    def __init__(
        self, rig: FlowRig, seed: int, capacity: int, make: Callable[[FlowClient, Any], PermitHolders]
    ) -> None:
        self.rig, self.make = rig, make
        self.judge = Judge(rig, capacity)
        self.made: dict[FlowClient, PermitHolders] = {}
        self.holds: dict[FlowClient, PermitHolders] = {}
        self.granted = self.lost = 0
        self.storm = Storm(rig, seed, self.begin, self.ended, clients=4)

    def begin(self, client: FlowClient) -> FlowTask[Any]:
        holders = self.holds.get(client)
        if holders is not None:
            return self.release(client, holders)
        holders = self.made[client] = self.make(client, self.storm.random)
        patience = self.storm.random.choice((0.0, 0.3, 5.0, 60.0))
        return self.rig.spawn(holders.acquire(AT_ONCE, None, patience), client, "acquires")

    def release(self, client: FlowClient, holders: PermitHolders) -> FlowTask[Any]:
        acquisition = holders.leave(None, holders.find(None))
        assert acquisition is not None
        return self.rig.spawn(holders.release(acquisition, None), client, "releases")

    def ended(self, task: FlowTask[Any]) -> None:
        client, error = task.client, task.error
        assert error is None or isinstance(error, EXPECTED), repr(error)
        if task.name == "releases":
            self.lost += isinstance(error, SessionLost)
            del self.holds[client]
        elif error is None and task.value:
            self.granted += 1
            self.holds[client] = self.made[client]

    def look(self) -> None:
        for client, holders in self.holds.items():
            releasing = self.storm.tasks.get(client)
            if not client.dead and releasing is None and holders.of(None) is not None and holders.last_grant.held():
                self.judge.check_belief(holders.last_grant)

    def go(self, steps: int) -> None:
        for _ in range(steps // 5):
            self.storm.go(5, trouble=0.08)
            self.look()
        self.storm.calm()
        self.look()
        for client, holders in list(self.holds.items()):
            if not client.dead:
                self.storm.tasks[client] = self.release(client, holders)
        self.storm.calm()
        self.rig.advance(30.0)  # the sessions of killed clients expire
        self.rig.settle()
        assert self.judge.queue() == (), "a holder or waiter was left behind"
        assert not self.rig.errors


def side(client: FlowClient, random: Any) -> PermitHolders:
    return _side(_rwlock_options(client, NAME, {"lease": LEASE}), writes=random.random() < 0.35)


def units(client: FlowClient, random: Any) -> PermitHolders:
    options = permit_options(client, PermitKind.SEMAPHORE, "the semaphore", NAME, lease=LEASE, capacity=3)
    return PermitHolders(replace(options, units=random.choice((1, 1, 2, 3))))


def candidate(client: FlowClient, random: Any) -> PermitHolders:
    options = permit_options(client, PermitKind.ELECTION, "the election", NAME, lease=LEASE)
    return PermitHolders(replace(options, value=client.label.encode()))


@pytest.mark.parametrize(
    ("make", "capacity"), [(side, RWLOCK_CAPACITY), (units, 3), (candidate, 1)], ids=["rwlock", "semaphore", "election"]
)
def test_holders_exclude_each_other(make: Any, capacity: int) -> None:
    granted = lost = 0
    seeds = effort(100)  # only about one run in three loses a permit
    for seed in range(seeds):
        with seeded(seed), FlowRig() as rig:
            run = HolderRun(rig, seed, capacity, make)
            run.go(400)
            granted += run.granted
            lost += run.lost
    assert granted > seeds * 5, "runs with few grants prove little"
    assert lost > seeds // 10, "runs with few losses prove little"


def test_observers_get_the_last_leader() -> None:
    """No observer goes back to an earlier leader, and at the end each has the last one."""
    for seed in range(SEEDS):
        with seeded(seed), FlowRig() as rig:
            run = HolderRun(rig, seed, 1, candidate)
            watcher = rig.client("watcher")
            following = LeaderObserver(watcher, NAME)
            seen: list[int] = []
            looks: list[FlowTask[Any]] = []

            def look(
                looks: list[FlowTask[Any]] = looks, seen: list[int] = seen, rig: FlowRig = rig,
                following: LeaderObserver = following, watcher: FlowClient = watcher, run: HolderRun = run,
            ) -> None:  # fmt: skip
                if looks and not looks[-1].done:
                    if run.storm.random.random() < 0.1:
                        looks[-1].cancel()  # the observer keeps its position
                    return
                if looks and looks[-1].error is None:
                    seen.append(looks[-1].value.token)
                looks.append(rig.spawn(following.next(), watcher, "observes"))

            for _ in range(40):
                run.storm.go(5)
                look()
                if run.storm.random.random() < 0.05:
                    watcher.cut()
                elif watcher.cut_off:
                    watcher.heal()
            watcher.heal()
            run.storm.calm()
            rig.advance(40.0)
            if not any(waiter.token for waiter in run.judge.queue()):
                late = rig.client("late")
                options = permit_options(late, PermitKind.ELECTION, "the election", NAME, lease=LEASE)
                assert rig.run(permits.acquire(options, LONG), late)
            leader = next(waiter for waiter in run.judge.queue() if waiter.token)
            for _ in range(1000):
                look()
                if seen and seen[-1] == leader.token:
                    break
                rig.settle()
                rig.advance(0.1)
            assert seen, "the observer saw no leader"
            assert seen[-1] == leader.token
            assert seen == sorted(set(seen)), "an observer does not go back"


LONG = 1000.0


def sticky(client: FlowClient, **options: Any) -> StickyHolders:
    return StickyHolders(lock_options(client, NAME, **options))


class StickyRun:
    """A run of sticky locks, which clients take, keep, take again, release, and recall from each other."""

    def __init__(self, rig: FlowRig, seed: int) -> None:
        self.rig = rig
        self.judge = Judge(rig, 1)
        self.locks: dict[FlowClient, StickyHolders] = {}
        self.inside: set[FlowClient] = set()
        self.retaken = self.granted = self.lost = 0
        self.storm = Storm(rig, seed, self.begin, self.ended, clients=3)

    def lock(self, client: FlowClient) -> StickyHolders:
        if client not in self.locks:
            self.locks[client] = StickyHolders(lock_options(client, NAME, lease=LEASE, timeout=30.0))
        return self.locks[client]

    def begin(self, client: FlowClient) -> FlowTask[Any] | None:
        lock = self.lock(client)
        if client in self.inside:
            self.inside.discard(client)
            retained = lock.leave(1, lock.find(1))
            return None if retained is None else self.rig.spawn(lock.release(retained, None), client, "leaves")
        kept = lock.retained
        if kept is not None and kept.state.take(1):
            # The main property: a client that takes the lock again without a request still holds it, with its token.
            self.judge.check_belief(kept.grant)
            self.retaken += 1
            self.inside.add(client)
            return None
        return self.rig.spawn(lock.acquire(AT_ONCE, 1, self.storm.random.choice((0.0, 0.5, 30.0))), client, "acquires")

    def ended(self, task: FlowTask[Any]) -> None:
        error = task.error
        assert error is None or isinstance(error, EXPECTED), repr(error)
        if task.name == "acquires" and error is None and task.value:
            self.granted += 1
            self.inside.add(task.client)
        elif task.name == "leaves":
            self.lost += isinstance(error, SessionLost)

    def look(self) -> None:
        for client, lock in self.locks.items():
            kept = lock.retained
            if (
                not client.dead
                and kept is not None
                and kept.state.state in ("taken", "idle", "recalled")
                and kept.grant.held()
            ):
                self.judge.check_belief(kept.grant)

    def go(self, steps: int) -> None:
        for _ in range(steps // 5):
            self.storm.go(5, trouble=0.08)
            self.look()
            if self.storm.random.random() < 0.02:
                self.rig.apply(commands.force_release(NAME, "an operator"))
                # The holder may not know of the forced release yet. It learns of it once there are no faults.
                self.storm.calm()
                for _ in range(4):
                    self.rig.advance(0.3)
                    self.rig.settle()
                self.look()
        self.storm.calm()
        for client in list(self.inside):
            if not client.dead:
                task = self.begin(client)
                if task is not None:
                    self.storm.tasks[client] = task
        self.storm.calm()
        self.rig.advance(30.0)
        self.rig.settle()
        # A client that keeps the lock gives it up when another one requests it.
        late = self.rig.client("late")
        assert self.rig.run(self.lock(late).acquire(AT_ONCE, 1, 60.0), late, 100.0)
        self.look()
        kept = self.locks[late].retained
        assert kept is not None
        assert [waiter.token for waiter in self.judge.queue()] == [kept.grant.token]


def test_sticky_lock_has_one_holder() -> None:
    retaken = granted = 0
    for seed in range(SEEDS):
        with seeded(seed), FlowRig() as rig:
            run = StickyRun(rig, seed)
            run.go(300)
            assert not rig.errors
            retaken += run.retaken
            granted += run.granted
    assert min(retaken, granted) > SEEDS * 5


def test_waiter_gets_a_sticky_lock_that_is_taken_again_constantly() -> None:
    """The holder takes the lock again at every step. After the recall it cannot, and the waiter soon gets the lock."""
    for when in range(40):
        with FlowRig() as rig:
            holder, waiter = rig.client("holder"), rig.client("waiter")
            lock, other = sticky(holder), sticky(waiter)
            assert rig.run(lock.acquire(AT_ONCE, 1, 30.0), holder)
            assert lock.leave(1, lock.find(1)) is None
            kept = lock.retained
            assert kept is not None
            asks: FlowTask[Any] | None = None
            retaken = 0
            recalled = False
            leaving: FlowTask[Any] | None = None
            for step in range(400):
                if step == when:
                    asks = rig.spawn(other.acquire(AT_ONCE, 1, 60.0), waiter, "asks")
                if asks is not None and asks.done:
                    break
                inside = kept.state.take(1)
                assert not (inside and recalled), "the lock was taken again after the recall"
                retaken += inside
                rig.step(lambda count, step=step: step % count)  # type: ignore[misc]
                recalled = recalled or kept.state.state in ("recalled", "given up")
                if inside:
                    released = lock.leave(1, lock.find(1))
                    if released is not None:
                        leaving = rig.spawn(lock.release(released, None), holder, "leaves")
            assert asks is not None
            assert asks.done, "the waiter was not served"
            assert asks.value is True
            assert recalled
            assert retaken >= when
            assert leaving is None or leaving.error is None or isinstance(leaving.error, QuorateError)


def test_waiter_is_served_although_its_event_was_compacted() -> None:
    """The holder was cut off, and the history with the event of the waiter is compacted before it can read it."""
    with FlowRig() as rig:
        rig.apply(commands.set_limits({Limit.HISTORY_EVENTS: 4}))
        holder, waiter = rig.client("holder"), rig.client("waiter")
        lock, other = sticky(holder, lease=60.0), sticky(waiter, lease=60.0)
        assert rig.run(lock.acquire(AT_ONCE, 1, 30.0), holder)
        assert lock.leave(1, lock.find(1)) is None
        rig.settle()
        holder.cut()
        asks = rig.spawn(other.acquire(AT_ONCE, 1, 1000.0), waiter, "asks")
        rig.settle()
        for number in range(20):
            rig.apply(commands.put(b"%d" % number, b""))
        assert not asks.done
        holder.heal()
        rig.drive(lambda: asks.done, 200.0)
        assert asks.value is True
        assert lock.retained is not None
        assert not lock.retained.state.take(1)
