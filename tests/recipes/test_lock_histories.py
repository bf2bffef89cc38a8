"""Random histories of locks with crashes, expiry, lost connections, stopped processes, forced releases, and
cancellation at any wait.

Flows of real locks run over a real store (`quorate.testing.FlowRig`). After every step, at most one user believes to
hold the lock, and the cluster has granted it to that user. At the end all users release it, and nothing may remain.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from effort import effort
from quorate.client.flow import Flow
from quorate.errors import QuorateError
from quorate.recipes.acquisition import Acquisition, PermitHolders
from quorate.store.views import SessionEnd
from quorate.testing.flows import Cancelled, FlowClient, FlowRig, FlowTask
from recipes.waiting import AT_ONCE, lock_options

NAME = b"lock"
LEASE = 10.0


class User:
    """A user with its own lock handle in some process."""

    def __init__(self, client: FlowClient, max_hold: float | None) -> None:
        self.client = client
        self.reasons: list[str] = []
        self.holders = PermitHolders(
            lock_options(client, timeout=5.0, max_hold=max_hold, on_suspect=lambda: None, on_lost=self.reasons.append)
        )
        self.task: FlowTask[Any] | None = None
        self.leaving: Acquisition | None = None

    @property
    def idle(self) -> bool:
        self.settle()
        return self.task is None and not self.client.dead and not self.client.stopped

    @property
    def holding(self) -> Acquisition | None:
        return self.holders.of(self)

    def settle(self) -> None:
        """Update the handle after its flow has ended, as the public classes do."""
        task = self.task
        if task is None or not task.done or self.client.dead:
            return
        self.task = None
        leaving, self.leaving = self.leaving, None
        if task.error is None:
            return
        assert isinstance(task.error, (QuorateError, Cancelled, KeyboardInterrupt)), task.error
        if leaving is not None:
            self.holders.abandon(leaving)
        else:
            self.holders.abandon_above(self, 0)

    def acquire(self, timeout: float) -> None:
        self.task = self.client.rig.spawn(self._acquired(timeout), self.client, "acquires")

    def _acquired(self, timeout: float) -> Flow[bool]:
        granted = yield from self.holders.acquire(AT_ONCE, self, timeout)
        if granted and not self.holders.of(self).grant.held():  # type: ignore[union-attr]
            self.client.rig.errors.append(AssertionError("a lock that was already lost was reported as acquired"))
        return granted

    def release(self) -> None:
        self.leaving = self.holders.leave(self, self.holders.find(self))
        assert self.leaving is not None
        self.task = self.client.rig.spawn(self.holders.release(self.leaving, 5.0), self.client, "releases")


users = st.integers(min_value=0, max_value=4)


class Histories(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.rig = FlowRig()
        self.rig.__enter__()
        self.users: list[User] = []
        self.highest = 0
        self.force_release_all: set[int] = set()  # tokens that were taken away
        self.accesses: list[int] = []  # what the guarded resource accepted
        for _ in range(2):
            self.arrive(False)

    def teardown(self) -> None:
        try:
            self.give_up()
        finally:
            self.rig.__exit__(None, None, None)

    def permit(self) -> Any:
        return self.rig.store.reader.permit(NAME)

    def user(self, number: int) -> User:
        return self.users[number % len(self.users)]

    # Actions of users

    @precondition(lambda self: len(self.users) < 5)
    @rule(limited=st.booleans())
    def arrive(self, limited: bool) -> None:
        """Add a process, or another thread with its own lock."""
        shares = self.users and len(self.users) % 2
        client = self.users[-1].client if shares else self.rig.client(timeout=5.0)
        self.users.append(User(client, 15.0 if limited else None))

    @rule(number=users, timeout=st.sampled_from([0.0, 0.3, 5.0, 100.0]))
    def acquire(self, number: int, timeout: float) -> None:
        user = self.user(number)
        if user.idle and user.holding is None:
            user.acquire(timeout)

    @rule(number=users)
    def release(self, number: int) -> None:
        user = self.user(number)
        if user.idle and user.holding is not None:
            user.release()

    @rule(number=users)
    def use_guarded_resource(self, number: int) -> None:
        """Use the guarded resource, which refuses tokens below the highest that it has seen."""
        user = self.user(number)
        holding = user.holding
        if user.client.dead or user.client.stopped or holding is None or holding.grant is None:
            return
        token = holding.grant.token
        accepted = token >= max(self.accesses, default=0)
        if accepted:
            self.accesses.append(token)
        if holding.grant.held() and token not in self.force_release_all:
            assert accepted, "the holder was refused"

    @rule(number=users, kind=st.sampled_from([Cancelled, KeyboardInterrupt]))
    def cancel(self, number: int, kind: type[BaseException]) -> None:
        user = self.user(number)
        if user.task is not None and user.client.runs and not user.task.done:
            user.task.cancel(kind())
            user.settle()

    # Faults and time

    @rule(steps=st.lists(st.integers(min_value=0, max_value=1 << 16), min_size=1, max_size=6))
    def run_steps(self, steps: list[int]) -> None:
        for step in steps:
            self.rig.step(lambda count, step=step: step % count)  # type: ignore[misc]
            for user in self.users:
                user.settle()

    @rule()
    def settle_all(self) -> None:
        self.rig.settle()

    @rule(seconds=st.sampled_from([0.01, 0.3, 1.0, 4.0, 9.5, 11.0]))
    def pass_time(self, seconds: float) -> None:
        self.rig.advance(seconds)

    @rule(number=users, seen=st.booleans(), in_flight=st.booleans())
    def kill(self, number: int, seen: bool, in_flight: bool) -> None:
        client = self.user(number).client
        if not client.dead and sum(not user.client.dead for user in self.users) > 2:
            client.crash(seen=seen, in_flight=in_flight)

    @rule(number=users)
    def stop_or_resume(self, number: int) -> None:
        client = self.user(number).client
        if client.stopped:
            client.go_on()
        elif not client.dead:
            client.stop()

    @rule(number=users)
    def cut_or_heal(self, number: int) -> None:
        client = self.user(number).client
        if client.cut_off:
            client.heal()
        elif not client.dead:
            client.cut()

    @rule()
    def force_release(self) -> None:
        from quorate.store import commands

        held = self.permit()
        if held is not None and held.holders:
            self.force_release_all.add(held.queue[0].token)
            self.rig.apply(commands.force_release(NAME, b"deploy"))

    @rule(number=users)
    def end_session(self, number: int) -> None:
        sessions = [session for session in self.user(number).client.lanes if not session.ended]
        if sessions:
            held = self.permit()
            if held is not None and held.holders and held.queue[0].session == sessions[0].session:
                self.force_release_all.add(
                    held.queue[0].token
                )  # the holder does not know it yet, so only the token protects the resource
            self.rig.end_session(sessions[0], SessionEnd.FORCED)

    # Invariants

    @invariant()
    def believed_holder_holds_the_lock(self) -> None:
        for user in self.users:
            user.settle()
        permit = self.permit()
        holders = [waiter.token for waiter in permit.queue if waiter.token] if permit is not None else []
        assert len(holders) <= 1
        believed = [
            user.holding.grant.token
            for user in self.users
            if not user.client.dead and user.holding is not None and user.holding.grant is not None
            and user.holding.grant.held()
        ]  # fmt: skip
        assert set(believed) - self.force_release_all <= set(holders)
        assert len(believed) == len(set(believed))
        if permit is not None:
            assert permit.token >= self.highest, "a token of an exclusive lock never goes back"
            self.highest = permit.token

    @invariant()
    def resource_saw_tokens_in_order(self) -> None:
        assert self.accesses == sorted(self.accesses)

    def give_up(self) -> None:
        """Let all users release the lock. Then nothing remains, and a new user gets it."""
        for user in self.users:
            client = user.client
            if client.dead:
                continue
            if client.stopped:
                client.go_on()
            if client.cut_off:
                client.heal()
        for user in self.users:
            if user.client.dead:
                continue
            user.settle()
            if user.task is not None:
                user.task.cancel()
                user.settle()
            if user.holding is not None:
                user.release()
        self.rig.settle()
        for user in self.users:
            user.settle()
        self.rig.settle()
        # Lost sessions end in the cluster. Live sessions are renewed, together with anything that they leaked.
        self.rig.advance(LEASE + 1)
        self.rig.settle()
        permit = self.permit()
        assert permit is None or (permit.holders, permit.waiters) == (0, 0), permit
        assert not self.rig.errors
        last = User(self.rig.client(), None)
        last.acquire(5.0)
        self.rig.settle()
        last.settle()
        assert last.holding is not None


Histories.TestCase.settings = settings(max_examples=effort(50), stateful_step_count=40)
TestHistories = Histories.TestCase


def run_weighted(seed: int, steps: int = 120) -> int:
    """Run a history whose actions have weights, so that locks are granted more often than in an even choice. Return the
    number of grants."""
    draw = random.Random(seed)
    history = Histories()
    number, chance = (lambda: draw.randrange(5)), draw.random
    actions: list[tuple[int, Callable[[], Any]]] = [
        (30, lambda: history.run_steps([draw.randrange(1 << 16) for _ in range(draw.randint(1, 4))])),
        (14, lambda: history.acquire(number(), draw.choice([0.0, 0.3, 5.0, 100.0]))),
        (8, lambda: history.release(number())),
        (6, lambda: history.use_guarded_resource(number())),
        (5, lambda: history.cancel(number(), draw.choice([Cancelled, KeyboardInterrupt]))),
        (4, history.settle_all),
        (10, lambda: history.pass_time(draw.choice([0.01, 0.3, 1.0, 4.0, 9.5, 11.0]))),
        (5, lambda: history.stop_or_resume(number())),
        (5, lambda: history.cut_or_heal(number())),
        (1, lambda: history.kill(number(), chance() < 0.5, chance() < 0.5)),
        (1, history.force_release),
        (1, lambda: history.end_session(number())),
        (2, lambda: history.arrive(chance() < 0.3) if len(history.users) < 5 else None),
    ]
    weights, calls = [action[0] for action in actions], [action[1] for action in actions]
    grants = 0
    try:
        for call in draw.choices(calls, weights, k=steps):
            before = history.highest
            call()
            history.believed_holder_holds_the_lock()
            history.resource_saw_tokens_in_order()
            grants += history.highest > before
    except BaseException:
        history.rig.__exit__(None, None, None)
        raise
    history.teardown()
    return grants


@pytest.mark.parametrize("first", range(0, 200, 50))
def test_weighted_histories(first: int) -> None:
    grants = [run_weighted(seed) for seed in range(first, first + 50)]
    assert sum(grants) > 100


@pytest.mark.slow
def test_many_weighted_histories() -> None:
    grants = [run_weighted(seed) for seed in range(1000, 1800)]
    assert sum(grants) > 1600
