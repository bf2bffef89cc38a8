"""The story of a seed: a beginning, a few episodes, and quiet until at least ten minutes have passed.

An episode is a routine, or a storm of faults. After each, the cluster must settle. A person helps only where the
manual asks for one: if machines are too few, if a majority has lost its disks, or if there are two clusters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from autopilot.simulator import faults, losses, routines, split_brains
from autopilot.simulator.clock import Script
from autopilot.simulator.laws import has_majority, require
from autopilot.simulator.machines import Disk, Machine
from autopilot.simulator.world import World
from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot.discovery import FORGET_SECONDS
from quorate.node.autopilot.documents import Founder, Message, Record

Episode = Callable[[World], Script]

SECONDS = 600.0
EPISODES = 3
QUIET_SECONDS = 90.0
SIZES = ((3,),) * 8 + ((1,), (2,), (4,), (5,), (3, 5), (3, 4), (1, 3), (3, 6, 7))
CROWD_EVERY = 5000
"""The multiples of this seed have more nodes than a cluster has places."""


def story(world: World, seed: int) -> Script:
    random = world.random
    world.sizes, world.replace_after = random.choice(SIZES), random.choice((5.0, 10.0, 60.0))
    count = max(world.sizes) + random.choice((0, 0, 0, 1, 2, 3))
    if random.random() < 0.5:
        lay_out(world)
    beginnings = found, found_in_storm, found_in_storm, found_in_contest, move_to_peers, found_beside_non_voters
    yield from random.choice(beginnings)(world, count)
    yield from settle(world)
    world.non_voter_rate = random.choice((0.0, 0.0, 0.3))
    if world.leader and random.random() < 0.25:
        world.cluster_setting = world.leader.cluster
    if seed % CROWD_EVERY == 0:
        world.network.hosts, world.zones, world.memory_rate = 0, 0, 0.0
        yield from crowd(world)
    for _ in range(EPISODES):
        yield random.uniform(0, random.choice((1, 100)))
        world.write()
        if random.random() < 0.5:
            yield from _counted(world, random.choice((*routines.ALL, *losses.ALL, *split_brains.ALL)))
        else:
            yield from storm(world, faults.ALL)
        yield from settle(world)
        if random.random() < 0.3:
            yield from _counted(world, losses.try_loss)
            yield from settle(world)
    yield from stay_quiet(world, max(SECONDS - world.clock.now, QUIET_SECONDS))


def lay_out(world: World) -> None:
    """Let the machines share hosts and zones, and let some have no disk."""
    random = world.random
    world.network.hosts = random.choice((0, 1, 2, 3, 3, 4, 6))
    world.network.has_containers = random.random() < 0.5
    world.zones = random.choice((0, 0, 2, 3, 3, 4))
    world.memory_rate = random.choice((0.0, 0.0, 0.3, 0.6))


def _counted(world: World, episode: Episode) -> Script:
    world.note(f"--- {episode.__name__}")
    world.laws.counts[episode.__name__] += 1
    return episode(world)


def storm(world: World, choices: Sequence[Episode]) -> Script:
    """Let up to four faults overlap, with writes between them, until all have ended."""
    running = []

    def run(fault: Episode) -> Script:
        running.append(fault)
        yield from _counted(world, fault)
        running.remove(fault)

    for fault in world.random.choices(choices, k=world.random.randint(1, 4)):
        world.clock.spawn(run(fault))
        yield world.random.uniform(0, world.random.choice((20 * world.network.latency, 1, 5)))
        world.write()
    while running:
        yield 0.5


# Beginnings


def found(world: World, count: int) -> Script:
    machines = [world.add() for _ in range(count)]
    yield from faults.start_all(world, machines)
    if count == 3 and world.sizes == (3,):
        yield from routines.await_ready(world, machines, 3.0)


def found_beside_non_voters(world: World, count: int) -> Script:
    """The first two machines that exist have `voter=false`."""
    for machine in (world.add(), world.add()):
        machine.settings = replace(machine.settings, voter=False)
        world.start(machine)
    for _ in range(count):
        yield world.random.uniform(0, 2)
        world.start(world.add())


def found_in_storm(world: World, count: int) -> Script:
    world.clock.spawn(faults.start_all(world, [world.add() for _ in range(count)]))
    yield from storm(world, faults.AT_FOUNDING)


def found_in_contest(world: World, count: int) -> Script:
    """Each node has another view, power often fails, and the first founder is cut off before anybody has seen it.

    That lasts until the others have forgotten its address.
    """
    random, machines = world.random, [world.add() for _ in range(count)]
    unseen = {machine: random.choice(machines).address for machine in machines}

    def answer(caller: Machine, addresses: list[str]) -> list[str]:
        return [address for address in addresses if address != unseen.get(caller)]

    world.network.dns_faults.append(answer)
    world.power_failure_rate = random.choice((0.0, 0.15))
    world.clock.spawn(faults.start_all(world, machines))
    while not world.laws.histories and world.clock.now < 15:
        yield world.network.latency
    founders = [machine for machine in machines if machine.disk.record.cluster]
    unseen |= {machine: founder.address for founder in founders[:1] for machine in machines}
    yield from faults.cut_off(world, founders, 50.0)
    world.network.dns_faults.remove(answer)
    world.power_failure_rate = 0.0


def move_to_peers(world: World, count: int) -> Script:
    """A cluster with a list of members gets the setting by a rolling restart, while a newcomer may wait."""
    machines, cluster = [world.add() for _ in range(count)], world.random.randbytes(16).hex()
    founders = tuple(Founder(id, machine.name, machine.address) for id, machine in enumerate(machines, 1))
    for founder, machine in zip(founders, machines, strict=True):
        machine.disk = Disk(Record(founder.id, founder.name, cluster=cluster, has_log=True), founders)
        machine.has_peers = False
        world.start(machine)
    yield from routines.await_ready(world, machines, 5.0)
    world.laws.counts["move_to_peers"] += 1
    for machine in machines:
        if world.random.random() < 0.15:
            yield from storm(world, faults.HARMLESS)
        if world.random.random() < 0.15 and min(world.sizes) > 2:
            world.start(world.add())
        yield from world.stop(machine)
        machine.has_peers = True
        world.start(machine)
        yield from routines.await_ready(world, [machine], 10.0)


def crowd(world: World) -> Script:
    world.laws.counts["crowd"] += 1
    yield from faults.start_all(world, [world.add() for _ in range(MEMBERS_MAX + 2 - len(world.machines))])
    yield from settle(world)
    assert world.leader
    world.discard(world.leader.machine)  # a full cluster has no room for a joint configuration
    yield from settle(world)
    for episode in (storm(world, faults.ALL), routines.scale_in(world)):
        yield from episode
        yield from settle(world)


# When the faults have ended


def settle(world: World) -> Script:
    world.note("--- settle")
    for machine in world.machines:
        world.start(machine)
    if not world.replicas:  # empty nodes wait until they have forgotten the addresses of lost ones
        yield from world.wait(2 * FORGET_SECONDS, world.unsettled)
    for help in (_add_machines, _choose_cluster, _recover, _add_machines):
        help(world)
        yield from world.wait(15.0, world.unsettled)
    yield from world.expect("settling", world.replace_after + routines.STEADY_SECONDS, world.unsettled)
    assert world.leader
    kept = {entry.data for entry in world.leader.disk.entries}
    require(kept.issuperset(world.history.commands), "writes", "the settled cluster lacks an acknowledged write")
    world.laws.settled(world.leader)


def stay_quiet(world: World, seconds: float) -> Script:
    decisions = world.laws.counts["decisions"]
    yield seconds
    require(world.laws.counts["decisions"] == decisions, "settling", "the policy has changed a settled cluster")
    require(not world.unsettled(), "settling", world.unsettled())
    world.clock.stir()
    assert world.leader
    for replica in world.replicas:
        if replica.id in world.leader.configuration.members:
            require(replica.results.keys() >= set(world.history.commands), "writes", f"{replica.machine} lacks one")


def _add_machines(world: World) -> None:
    unwilling = {machine.name for machine in world.machines if not machine.settings.voter}
    names = {machine.name for machine in world.machines if machine.id not in world.laws.removals} - unwilling
    for _ in range(max(world.sizes) - len(names)):
        world.start(world.add_voter())


def _choose_cluster(world: World) -> None:
    """Keep the oldest cluster of which a disk is left. If there is none, let new machines found one."""
    records = [machine.disk.record for machine in world.machines]
    living = {record.cluster for record in records} - {old for record in records for old in record.predecessors}
    chosen = next((cluster for cluster in world.laws.histories if cluster in living), "")
    lineage = {"", chosen, *(old for record in records if record.cluster == chosen for old in record.predecessors)}
    if world.cluster_setting not in lineage:
        world.cluster_setting = ""
    names = [machine.name for machine in world.machines]
    for machine in world.machines:
        is_foreign = not lineage.issuperset((machine.disk.record.cluster, machine.settings.cluster))
        if is_foreign or (not chosen and names.count(machine.name) > 1):
            world.note(f"a person replaces {machine}")
            world.discard(machine)
            world.start(world.add_voter())
        elif not chosen and machine.process and machine.process.pilot.card.caller:  # as its message advises
            world.kill(machine, "is restarted by a person")
            world.start(machine)


def _recover(world: World) -> None:
    """If a majority has lost its disks, order a recovery: of any survivor first, and then of the best one."""
    survivors = world.replicas
    if world.leader or not survivors:
        return
    best = max(survivors, key=lambda replica: replica.disk.last_entry)
    ids = [replica.id for replica in survivors]
    # A voter goes by the configuration in its own log, even if a learner has a newer one.
    voters = [replica for replica in survivors if replica.standing == "voter"]
    candidate = max(voters, key=lambda replica: replica.disk.last_entry, default=best)
    if has_majority(best.configuration, ids) and has_majority(candidate.configuration, ids):
        return
    world.laws.lost_clusters.add(best.cluster)

    def order() -> Script:
        for replicas in (world.random.choices(survivors, k=2), [best]):
            for replica in replicas:
                if replica.is_running and replica.machine.process:
                    world.disturb(f"{replica.machine} is told to recover")
                    replica.machine.process.hear(Message(recovery=world.random.getrandbits(48)))
            yield 5.0

    world.clock.spawn(order())
