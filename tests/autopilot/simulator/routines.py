"""What happens to a settled cluster without any other fault. So each script can check a promise without an excuse."""

from __future__ import annotations

from dataclasses import replace

from autopilot.simulator import faults
from autopilot.simulator.clock import Script
from autopilot.simulator.laws import History, has_majority, require
from autopilot.simulator.machines import Machine
from autopilot.simulator.world import World
from quorate import raft
from quorate.node.autopilot.documents import Message

STEADY_SECONDS = 80.0
"""How long a node that has often been absent may wait for a vote."""


def members_alone(world: World) -> list[Machine]:
    """Return the machines of the members in a random order, and discard those that wait for a place."""
    members = world.history.configuration.members
    for machine in world.machines:
        if machine.id not in members:
            world.discard(machine)
    return world.random.sample(world.machines, len(world.machines))


def _require_majority(world: World, history: History, law: str) -> None:
    running = [replica.id for replica in world.replicas]
    require(has_majority(history.configuration, running), law, "no majority of the voters runs")


def await_ready(world: World, machines: list[Machine], seconds: float) -> Script:
    def complaint() -> str:
        unready = [machine for machine in machines if not (machine.process and machine.process.is_ready)]
        return f"{unready} are not ready" if unready else ""

    yield from world.expect("readiness", seconds, complaint)


def scale_out(world: World) -> Script:
    members_alone(world)
    machines = [world.add() for _ in range(min(world.random.randint(1, 4), 9 - len(world.machines)))]
    yield from faults.start_all(world, machines)
    yield from await_ready(world, machines, STEADY_SECONDS)


def scale_in(world: World) -> Script:
    """Any nodes stop at once. A majority runs all the time, and they take no vote with them."""
    members = sorted(members_alone(world), key=lambda machine: not machine.settings.voter)
    yield from stop_together(world, members[max(world.sizes) + world.random.choice((0, 0, 1, 2)) :])


def stop_together(world: World, leaving: list[Machine]) -> Script:
    history = world.history
    term = max(replica.core.term for replica in world.replicas)
    for seconds in world.stop(*leaving):
        yield seconds
        _require_majority(world, history, "scaling in")
    # The first leader may not know yet that its heir stops too. The second does.
    require(history.entries[-1].term <= term + 2, "scaling in", "the leadership has gone back and forth")
    for machine in leaving:
        require(machine.id not in history.configuration.incoming, "scaling in", f"{machine} has stopped as a voter")
        world.discard(machine)


def roll_out(world: World) -> Script:
    """Each node is restarted or replaced as soon as the one before is ready."""
    history, members = world.history, members_alone(world)
    voters = len(history.configuration.incoming)
    kind = world.random.choice(("restart", "move", "replace", "surge") if voters > 2 else ("restart", "move"))
    for machine in members[:4]:
        if kind == "surge" and len(members) < 10:
            world.start(successor := world.add_voter())
            yield from await_ready(world, [successor], STEADY_SECONDS)
            yield from world.stop(machine)
            world.discard(machine)
            _require_majority(world, history, "rollout")
            continue
        yield from world.stop(machine)
        if voters > 2:
            _require_majority(world, history, "rollout")
        successor = machine
        if kind != "restart":
            world.discard(machine)
            successor = world.add_voter(world.random.choice((machine.name, ""))) if kind == "replace" else machine
            world.bring_back(successor)
        yield world.random.uniform(0, 1)
        world.start(successor)
        yield from await_ready(world, [successor], STEADY_SECONDS)
        if len(members) == voters and len(world.sizes) == 1 and not (world.zones or world.memory_rate):
            has_vote = any(replica.id == successor.id and replica.standing == "voter" for replica in world.replicas)
            require(has_vote, "readiness", f"{successor} is ready while a vote is due to it")


def lose_volume(world: World) -> Script:
    """A node that returns with an empty disk is ready within ten seconds."""
    history, (machine, *_) = world.history, members_alone(world)
    if len(history.configuration.incoming) > 2:
        world.discard(machine)
        world.start(successor := world.add_voter(machine.name, machine.address))
        yield from await_ready(world, [successor], 10.0)


def flap_briefly(world: World) -> Script:
    """Absences that are shorter than ``replace_after`` move no vote, if the node is there for most of the time."""
    history, (machine, *_) = world.history, members_alone(world)
    yield world.replace_after  # so that no earlier trouble counts any more
    before = history.vote_changes
    for _ in range(3):
        absence = world.random.uniform(0.5, min(world.replace_after - 1.5, 20))
        yield from faults.cut_off(world, [machine], absence)
        yield 2 * absence + world.random.uniform(3, 6)
    require(history.vote_changes == before, "flapping", f"the votes have followed {machine}")


def flap_slowly(world: World) -> Script:
    """A node that keeps returning for only three seconds soon gets no vote any more."""
    history, members = world.history, members_alone(world)
    if world.replace_after > 10:
        return
    # A new leader would not know of the first absences.
    machine = min(members, key=lambda member: world.leader is not None and member.id == world.leader.id)
    for absence in range(4):
        yield from faults.cut_off(world, [machine], 2 * world.replace_after + 2)
        had_vote = machine.id in history.configuration.incoming
        yield 3.0
        got_vote = not had_vote and machine.id in history.configuration.incoming
        require(absence < 2 or not got_vote, "flapping", f"{machine} gets a vote after {absence + 1} absences")


def recycle_often(world: World) -> Script:
    """A shared node changes its process again and again. It is soon ready each time, and the members stay."""
    history, (machine, *_) = world.history, members_alone(world)
    before = history.configuration.index
    for _ in range(8):
        yield from faults.change_process(world, machine)
        yield from await_ready(world, [machine], 3.0)
        yield world.random.uniform(0, 1)
    require(history.configuration.index == before, "recycling", f"the members have followed {machine}")


def die_beside_recycling(world: World) -> Script:
    """A voter dies while the leader keeps changing its process, so that no term lasts for ``replace_after``."""
    history = world.history
    dead = next(machine for machine in members_alone(world) if machine.id in history.configuration.incoming)
    world.discard(dead)
    yield from _recycle_until_demoted(world, history, dead)


def fill_disk_beside_recycling(world: World) -> Script:
    """The same for a voter whose disk is full, and whose own process changes too. There must be a spare."""
    history = world.history
    full = next(machine for machine in members_alone(world) if machine.id in history.configuration.incoming)
    faults.set_disk_full(world, full, True)
    yield from _recycle_until_demoted(world, history, full)
    faults.set_disk_full(world, full, False)


def _recycle_until_demoted(world: World, history: History, voter: Machine) -> Script:
    deadline = world.clock.now + 4 * world.replace_after
    while voter.id in history.configuration.incoming:
        require(world.clock.now < deadline, "recycling", f"{voter} is still a voter")
        yield world.replace_after / 4
        yield from faults.change_process(world, voter)
        yield world.replace_after / 4
        if world.leader:
            yield from faults.change_process(world, world.leader.machine)


def restart_often(world: World) -> Script:
    """A node is stopped in order again and again. That is no flapping, so its vote is back when it is ready."""
    history, (machine, *_) = world.history, members_alone(world)
    must_vote = len(history.configuration.incoming) == len(world.machines) > 2 and len(world.sizes) == 1
    for _ in range(5):
        yield from world.stop(machine)
        world.start(machine)
        yield from await_ready(world, [machine], 5.0)
    if must_vote:
        yield from world.expect(
            "flapping", 2.0, lambda: "" if machine.id in history.configuration.incoming else "no vote"
        )


def replace_all(world: World) -> Script:
    """An autoscaling group ends each machine without a word, as soon as the successor of the one before is ready."""
    history, members = world.history, members_alone(world)
    if min(world.sizes) < 3:
        return
    for machine in members[:6]:
        world.discard(machine)
        _require_majority(world, history, "replacement")
        yield world.random.uniform(0, 2)
        world.start(successor := world.add_voter())
        yield from await_ready(world, [successor], 15.0)


def visit_with_larger_size(world: World) -> Script:
    """A node with a larger ``size`` comes, may lead, and is stopped. It takes no vote with it."""
    history, _ = world.history, members_alone(world)
    visitor = world.add_voter()
    visitor.settings = replace(visitor.settings, size=len(history.configuration.incoming) + 1)
    world.start(visitor)
    yield from await_ready(world, [visitor], STEADY_SECONDS)
    if world.leader and world.random.random() < 0.5:
        world.leader.submit(raft.TransferLeadership, visitor.id)
    yield 2.0
    yield from world.stop(visitor)
    world.discard(visitor)
    require(visitor.id not in history.configuration.incoming, "size", f"{visitor} has stopped as a voter")


def start_namesake(world: World) -> Script:
    """A newcomer waits while the member of its name answers."""
    history, (machine, *_) = world.history, members_alone(world)
    world.start(namesake := world.add(machine.name))
    yield 6.0
    members = history.configuration.members
    require(machine.id in members and namesake.id not in members, "namesake", f"{namesake} has not waited")
    world.discard(namesake)


def recover_by_mistake(world: World) -> Script:
    """A node refuses to recover a cluster that has a leader."""
    process, ticket = world.random.choice(world.processes), world.random.getrandbits(48)
    world.disturb(f"{process.machine} is told to recover")
    process.hear(Message(recovery=ticket))
    yield 5.0
    card = process.pilot.card
    require(card.recovery == ticket and card.objection, "recovery", f"{process.machine} has not refused")


ALL = (
    scale_out,
    scale_in,
    scale_in,
    roll_out,
    lose_volume,
    flap_briefly,
    flap_slowly,
    recycle_often,
    restart_often,
    replace_all,
    visit_with_larger_size,
    start_namesake,
    recover_by_mistake,
)
