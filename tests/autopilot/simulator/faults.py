"""What goes wrong. Several of these scripts run at a time, and each ends its own fault, except the loss of a disk."""

from __future__ import annotations

import itertools
from dataclasses import replace

from autopilot.simulator.clock import Script
from autopilot.simulator.machines import Machine
from autopilot.simulator.replica import UNANSWERED_SECONDS
from autopilot.simulator.world import World
from quorate.node.cluster.membership import REMOVE


def _duration(world: World) -> float:
    return world.random.uniform(0, world.random.choice((0.3, 2, 5, 15, 70)))


def _some(world: World) -> list[Machine]:
    """Return mostly one machine, and often the leader's."""
    random, machines = world.random, world.machines
    if world.leader and random.random() < 0.25:
        return [world.leader.machine]
    count = random.choice((1, 1, 1, 2, random.randint(1, 6)))
    return random.sample(machines, min(count, len(machines)))


def start_all(world: World, machines: list[Machine]) -> Script:
    gap = world.random.choice((0.0, 0.1, 2.0))
    for machine in world.random.sample(machines, len(machines)):
        world.start(machine)
        yield world.random.uniform(0, gap * min(3 / len(machines), 1))


def crash(world: World) -> Script:
    machines = _some(world)
    for machine in machines:
        world.kill(machine, is_silent=world.random.random() < 0.3)
    yield _duration(world)
    yield from start_all(world, machines)


def restart(world: World) -> Script:
    machines = _some(world)
    yield from world.stop(*machines)
    yield _duration(world)
    yield from start_all(world, machines)


def lose_disks(world: World) -> Script:
    """The successors may have the same names and addresses."""
    successors = []
    for machine in _some(world):
        world.discard(machine)
        successors.append(
            world.add(world.random.choice((machine.name, "")), world.random.choice((machine.address, "")))
        )
    yield _duration(world)
    yield from start_all(world, successors)


def displace(world: World) -> Script:
    """A machine is taken for lost, and returns after another one has got its name."""
    for machine in _some(world)[:1]:
        world.discard(machine)
        world.start(world.add(machine.name))
        yield _duration(world)
        world.bring_back(machine)
        world.start(machine)


def move_all(world: World) -> Script:
    """All nodes restart with new addresses, many of which another node had before."""
    if world.random.random() < 0.5:
        yield from world.stop(*world.machines)
    machines = world.machines
    for machine in machines:
        world.discard(machine)
    for machine in machines:
        world.bring_back(machine)
    yield _duration(world)
    yield from start_all(world, machines)


def grow(world: World) -> Script:
    yield from start_all(world, [world.add() for _ in range(world.random.randint(1, 3))])


def shrink(world: World) -> Script:
    machines = _some(world)
    yield from world.stop(*machines)
    for machine in machines:
        world.discard(machine)


def cut_off(world: World, machines: list[Machine], seconds: float, bridges: int = 0) -> Script:
    others = [machine for machine in world.machines if machine not in machines][bridges:]
    cut = set(machines), set(others)
    world.disturb(f"{machines} are cut off from {others}")
    world.network.cuts.append(cut)
    yield seconds
    world.disturb(f"{machines} are no longer cut off")
    if seconds > UNANSWERED_SECONDS:
        for one, other in itertools.permutations(world.replicas, 2):
            if world.network.is_cut(one.machine, other.machine):
                one.disconnect(other)
    world.network.cuts.remove(cut)


def partition(world: World) -> Script:
    yield from cut_off(world, _some(world), _duration(world), bridges=world.random.choice((0, 0, 1, 2)))


def flap(world: World) -> Script:
    machines = _some(world)
    for _ in range(3):
        yield from cut_off(world, machines, world.random.uniform(0.1, 4))
        yield world.random.uniform(0.1, 2)


def lag(world: World) -> Script:
    """A member or a newcomer answers, but does not catch up."""
    for machine in _some(world)[:1] if world.random.random() < 0.5 else [world.add()]:
        world.disturb(f"{machine} lags")
        world.network.laggards.append(machine)
        world.start(machine)
        yield _duration(world)
        world.disturb(f"{machine} no longer lags")
        world.network.laggards.remove(machine)


def set_disk_full(world: World, machine: Machine, is_full: bool) -> None:
    world.disturb(f"the disk of {machine} is {'full' if is_full else 'no longer full'}")
    machine.is_disk_full = is_full
    if machine.process and machine.process.replica:
        machine.process.replica.report_disk()


def fill_disk(world: World) -> Script:
    for machine in _some(world)[:1]:
        set_disk_full(world, machine, True)
        yield _duration(world)
        set_disk_full(world, machine, False)


def set_blocked(world: World, one: Machine, other: Machine, is_blocked: bool) -> None:
    world.disturb(f"{one} {'cannot' if is_blocked else 'can again'} connect to {other}")
    if not is_blocked:
        world.network.blocks.remove((one, other))
        return
    world.network.blocks.append((one, other))
    caller, called = (machine.process and machine.process.replica for machine in (one, other))
    if caller and called:
        caller.disconnect(called)


def block_one_way(world: World) -> Script:
    """A firewall stops the connections of one machine to some others, or those of some others to it."""
    for machine in _some(world)[:1]:
        order = world.random.choice((1, -1))
        pairs = [(machine, other)[::order] for other in _some(world) if other is not machine]
        for pair in pairs:
            set_blocked(world, *pair, True)
        yield _duration(world)
        for pair in pairs:
            set_blocked(world, *pair, False)


def change_process(world: World, machine: Machine) -> Script:
    """A shared node passes to another process of its machine."""
    if machine.process:
        world.kill(machine, "changes its process")
        yield world.random.uniform(0.01, 0.9)
        world.start(machine, is_continued=True)


def recycle(world: World) -> Script:
    for machine in _some(world)[:1]:
        for _ in range(world.random.randint(1, 6)):
            yield from change_process(world, machine)
            yield world.random.uniform(0, 2)


def change_setting(world: World) -> Script:
    """A node restarts with another value of `voter`."""
    for machine in _some(world)[:1]:
        if world.random.random() < 0.5:
            yield from world.stop(machine)
        world.kill(machine)
        machine.settings = replace(machine.settings, voter=not machine.settings.voter)
        world.start(machine)


def disturb_dns(world: World) -> Script:
    """DNS is late, fails, returns three addresses at random, or shows each machine another part of them."""
    old, kind = world.network.listed(), world.random.choice(("late", "late", "partial", "partial", "random", "down"))
    hidden = {machine: world.random.sample(old, world.random.randint(0, len(old) // 2)) for machine in world.machines}

    def answer(caller: Machine, addresses: list[str]) -> list[str]:
        if kind == "random":
            return world.random.sample(addresses, min(3, len(addresses)))
        if kind == "partial":
            return [address for address in addresses if address not in hidden.get(caller, old[::2])]
        return old if kind == "late" else []

    world.disturb(f"DNS is {kind}")
    world.network.dns_faults.append(answer)
    yield 1 + _duration(world)
    world.disturb(f"DNS is no longer {kind}")
    world.network.dns_faults.remove(answer)


def fail_at_writes(world: World) -> Script:
    """Machines lose power just before or after they store a promise, a proposal or a cluster."""
    world.power_failure_rate = 0.1
    yield 6.0
    world.power_failure_rate = 0.0


def remove_member(world: World) -> Script:
    """A person removes a member, which may be down at the time."""
    for machine in _some(world)[:1]:
        if world.random.random() < 0.3:
            world.kill(machine)
        leader = world.leader
        if leader and machine.id in leader.configuration.members and len(leader.configuration.incoming) > 2:
            world.disturb(f"a person removes {machine}")
            world.laws.removals.add(machine.id)
            leader.change([(REMOVE, machine.id, "", "")])
        yield _duration(world)
        world.start(machine)


HARMLESS = (crash, partition, flap, disturb_dns)
AT_FOUNDING = (crash, restart, lose_disks, grow, partition, disturb_dns, disturb_dns, fail_at_writes, fail_at_writes)
ALL = (*HARMLESS, lag, restart, lose_disks, lose_disks, displace, move_all, grow, shrink, remove_member)
ALL += (fill_disk, block_one_way, recycle, change_setting)
