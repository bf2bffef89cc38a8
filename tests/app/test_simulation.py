"""Workers that join, leave, pause, die and are cut off, by seeds: what a key's owner promises holds at every step."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable

import pytest

from app.support.simulation import Process, Simulation, run
from quorate.api import op
from quorate.app.stores import cluster


@pytest.mark.parametrize("seed", range(3))
def test_slots_have_one_owner_and_no_increment_is_lost(seed: int) -> None:
    simulation = run(seed, steps=2000)
    assert sum(simulation.acknowledged.values()) > 10


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first", range(1000, 3000, 200))
def test_slots_have_one_owner_for_thousands_of_seeds(first: int) -> None:
    assert all(run(seed, steps=1500).story for seed in range(first, first + 200))


@pytest.mark.parametrize("steps", range(6))
def test_worker_that_is_cut_off_while_it_joins_joins_again(steps: int) -> None:
    """So many steps after the cluster knows the worker, and before the worker knows that."""
    with Simulation(1) as simulation:
        simulation.start_worker()
        (process,) = simulation.processes
        while simulation.rig.store.reader.get(b"app/live/workers/w1") is None:
            simulation.step()
        for _ in range(steps):
            simulation.step()
        assert process.membership is None
        process.flows.cut()
        while simulation.rig.store.reader.get(b"app/live/workers/w1") is not None:
            simulation.step()  # until its session ends
        process.flows.heal()
        simulation.calm(30.0)
        assert process.membership is not None


def disturb_hand_over(seed: int, steps: int, trouble: Callable[[Simulation, Process, Process], None]) -> bool:
    """Make trouble so many steps after a worker has begun to hand slots over to a new one. Returns whether it still
    did."""
    with Simulation(seed, old_share=0.0) as simulation:
        simulation.start_worker()
        simulation.calm(3.0)
        simulation.start_worker()
        old, new = simulation.processes
        while not any(owned.is_moving for owned in old.host.owned.values()):
            simulation.step()
        for _ in range(steps):
            simulation.increment()
            simulation.step()
        is_moving = any(owned.is_moving for owned in old.host.owned.values())
        trouble(simulation, old, new)
        for _ in range(50):
            simulation.increment()
            simulation.step()
        simulation.calm(15.0)
        simulation.verify()
    return is_moving


def kill_owner(simulation: Simulation, old: Process, new: Process) -> None:
    old.kill(seen=bool(simulation.random.getrandbits(1)))


def kill_next_owner(simulation: Simulation, old: Process, new: Process) -> None:
    new.kill(seen=bool(simulation.random.getrandbits(1)))


def cut_next_owner_off(simulation: Simulation, old: Process, new: Process) -> None:
    new.flows.cut()
    simulation.go_on(6.0)


def stop_next_owner(simulation: Simulation, old: Process, new: Process) -> None:
    new.flows.stop()
    simulation.go_on(6.0)


def let_owner_leave(simulation: Simulation, old: Process, new: Process) -> None:
    old.leave()


TROUBLES = [kill_owner, kill_next_owner, cut_next_owner_off, stop_next_owner, let_owner_leave]


@pytest.mark.parametrize(("steps", "trouble"), list(enumerate(TROUBLES, start=5)))
def test_hand_over_may_be_disturbed(steps: int, trouble: Callable[[Simulation, Process, Process], None]) -> None:
    assert disturb_hand_over(1, steps, trouble)


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("trouble", TROUBLES)
def test_hand_over_may_be_disturbed_at_any_step(trouble: Callable[[Simulation, Process, Process], None]) -> None:
    for seed in range(5):
        steps = 0
        while disturb_hand_over(seed, steps, trouble):
            steps += 1
        assert steps > 10


def finds_error(words: str) -> bool:
    """Whether one of the first seeds finds a mistake."""
    for seed in range(100):
        try:
            run(seed, steps=1500)
        except AssertionError as error:  # noqa: PERF203
            return re.search(words, str(error)) is not None
    return False


@pytest.mark.slow
def test_writes_without_a_fence_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "_fence", lambda prefix, *claim: op.missing("nothing").encoded(prefix))
    assert finds_error("was written in epoch")


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_500_workers_share_the_slots_and_replace_those_that_die() -> None:
    workers = 500
    with Simulation(1, slots=1024) as simulation:
        for _ in range(workers):
            simulation.start_worker()
        simulation.hurry(lambda: is_shared(simulation))
        before = simulation.owners()
        assert max(Counter(before.values()).values()) <= -(-1024 // workers)
        dead = simulation.processes[7 : 7 + workers // 50]
        for process in dead:
            process.kill(seen=True)
        names = {process.name for process in dead}
        simulation.hurry(lambda: is_shared(simulation))
        after = simulation.owners()
        assert {slot for slot in before if before[slot] != after[slot]} == {
            slot for slot, owner in before.items() if owner in names
        }


def is_shared(simulation: Simulation) -> bool:
    """Whether the plan counts on exactly the workers that run, and each slot is where it wants it."""
    checker, names = simulation.checker, {process.name for process in simulation.running()}
    if checker.free_since or not checker.plans or {member.name for member in checker.plans[-1].members} != names:
        return False
    return all(checker.plans[-1].owner(slot) == worker for slot, (worker, _) in checker.owners.items())
