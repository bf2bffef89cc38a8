"""Ordinary events after which a lock could have two holders. Like routines, they happen to a settled cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from autopilot.simulator import faults, routines
from autopilot.simulator.clock import Script
from autopilot.simulator.laws import require
from autopilot.simulator.machines import Machine
from autopilot.simulator.process import recovered_disk
from autopilot.simulator.world import World
from quorate import raft
from quorate.node.autopilot.discovery import FORGET_SECONDS
from quorate.node.autopilot.documents import Message
from quorate.node.autopilot.files import recovered_while_stopped


def _voters_and_others(world: World) -> tuple[list[Machine], list[Machine]]:
    members, voters = routines.members_alone(world), world.history.configuration.incoming
    return [one for one in members if one.id in voters], [one for one in members if one.id not in voters]


@contextmanager
def _dns(world: World, answer: Callable[[Machine, list[str]], list[str]]) -> Iterator[None]:
    world.disturb(f"DNS is {answer.__name__}")
    world.network.dns_faults.append(answer)
    yield
    world.disturb(f"DNS is no longer {answer.__name__}")
    world.network.dns_faults.remove(answer)


def _waits_for(machine: Machine) -> str:
    return machine.process.pilot.card.waits_for if machine.process else "its start"


def _recover_as_advised(world: World, machine: Machine, advice: str) -> Script:
    """Wait for the advice, follow it, and wait until it has worked."""
    old = machine.disk.record.cluster
    yield from world.expect(
        "advice", 15, lambda: "" if advice in _waits_for(machine) else _waits_for(machine) or "none"
    )
    assert machine.process
    world.laws.lost_clusters.add(old)
    world.disturb(f"{machine} is told to recover")
    machine.process.hear(Message(recovery=world.random.getrandbits(48)))
    yield from world.expect("advice", 15, lambda: "" if old in machine.disk.record.predecessors else "it was refused")
    yield from routines.await_ready(world, [machine], 15.0)


def _recover_directory(world: World, machine: Machine) -> None:
    """Stop a node, and recover its directory."""
    world.kill(machine)
    for _ in range(world.random.choice((1, 2))):  # a person may repeat the command
        old, last_entry = machine.disk.record, machine.disk.last_entry
        world.laws.lost_clusters.add(old.cluster)
        machine.disk = recovered_disk(world, machine, old)
        machine.disk.record = recovered_while_stopped(old, machine.disk.record.cluster, last_entry)
        world.laws.recovered_directory(old.cluster, machine.disk.record.cluster)


def return_after_recovery(world: World) -> Script:
    """All but one node are taken for lost, and that one is recovered. Then the others start together."""
    (survivor, *lost), others = _voters_and_others(world)
    if len(lost) < 2:
        return
    old = survivor.disk.record.cluster
    for machine in lost + others:
        world.discard(machine)
    if world.random.random() < 0.5:
        if world.random.random() < 0.5:  # an empty replacement is waiting, and may have joined the old cluster
            world.start(world.add_voter())
            yield world.random.choice((0.0, 5.0))
        _recover_directory(world, survivor)
        world.start(survivor)
        yield world.random.uniform(0.0, 3.0)
    else:
        yield from _recover_as_advised(world, survivor, "quorate recover")
    entries, origin = len(world.laws.histories[old].entries), survivor.disk.record.origin
    is_behind = origin and any(one.disk.last_entry > origin.last_entry for one in lost + others)
    for machine in lost + others:
        world.bring_back(machine)
        world.start(machine)
    is_cut = world.random.random() < 0.5
    if is_cut:  # they elect a leader, and meet the survivor later
        yield from faults.cut_off(world, [survivor], 10.0)

    def complaint() -> str:
        return ", ".join(f"{one} stays" for one in lost + others if one.disk.record.cluster == old)

    yield from world.wait(10, complaint)
    if survivor.disk.record.withdrawal and (is_behind or is_cut):  # the old cluster goes on, and loses nothing
        world.discard(survivor)
        return
    require(not complaint(), "recovered cluster", complaint())
    has_led = len(world.laws.histories[old].entries) > entries
    require(is_cut or not has_led, "recovered cluster", "its members have voted before they asked")
    for machine in world.machines:
        record = machine.disk.record
        is_informed = record.cluster != survivor.disk.record.cluster or old in record.predecessors
        require(is_informed, "recovered cluster", f"{machine} does not know which cluster its own has replaced")


def _write_for(world: World, seconds: float) -> Script:
    """Let the leader commit a few writes."""
    for _ in range(3):
        if world.leader:
            world.leader.submit(raft.Propose, world.new_command())
        yield seconds / 3


def recover_two_directories(world: World) -> Script:
    """Two voters survive, and a person recovers the directory of each. One may have missed the last writes."""
    (behind, ahead, *lost), others = _voters_and_others(world)
    if not lost:
        return
    old = ahead.disk.record.cluster
    if world.random.random() < 0.7:
        world.kill(behind)
    yield from _write_for(world, 3.0)
    for machine in lost + others:
        world.discard(machine)
    survivors = world.random.sample([behind, ahead], 2)
    newest = max(survivors, key=lambda machine: machine.disk.last_entry)
    commands = {entry.data for entry in newest.disk.entries}.intersection(world.laws.histories[old].commands)
    for machine in survivors:
        _recover_directory(world, machine)
        history, own = world.laws.histories[machine.disk.record.cluster], {entry.data for entry in machine.disk.entries}
        history.inherited = [command for command in history.inherited if command in own]  # the other is stopped
    gap = world.random.choice((0.0, world.random.uniform(0.0, 4.0), 10.0))
    world.start(survivors[0])
    yield gap
    world.start(survivors[1])
    if is_rebooted := world.random.random() < 0.3:
        yield world.random.uniform(0.0, 2.5)
        world.kill(rebooted := world.random.choice(survivors))
        world.start(rebooted)

    def complaint() -> str:
        return "" if len({one.disk.record.cluster for one in survivors}) == 1 else "neither follows the other"

    yield from world.expect("one successor", 15, complaint)
    yield from routines.await_ready(world, survivors, routines.STEADY_SECONDS)
    if gap < 1.0 and not is_rebooted:  # they have met before either began
        kept = {entry.data for entry in world.leader.disk.entries}
        require(kept >= commands, "writes", "the survivor with the older log was chosen")


def start_staging_from_copy(world: World) -> Script:
    """Last night's snapshot of a voter's disk is recovered, and starts with production's settings during a reboot."""
    voters, others = _voters_and_others(world)
    if len(voters) < 3:
        return
    original, cluster = voters[0], voters[0].disk.record.cluster
    disk = replace(original.disk, entries=list(original.disk.entries))
    yield from _write_for(world, 3.0)
    staging = world.add_voter(original.name)
    staging.settings, staging.disk = original.settings, disk
    _recover_directory(world, staging)
    world.laws.staging.add(staging.disk.record.cluster)
    is_blackout = world.random.random() < 0.3
    rebooting = voters + others if is_blackout else world.random.sample(voters, len(voters) - 1)
    for machine in rebooting:
        world.kill(machine, "reboots")
    yield world.random.uniform(0.0, 3.0)
    world.start(staging)
    yield world.random.uniform(0.0, 10.0)
    world.random.shuffle(rebooting)
    if is_blackout:  # while the original is silent, nothing tells such a copy from a survivor
        world.start(original)
    for machine in rebooting:
        world.start(machine)
        yield world.random.choice((0.0, 1.0))
    yield 10.0
    for machine in voters + others:
        record = machine.disk.record
        require(record.cluster == cluster and not record.withdrawal, "staging", f"{machine} has left production")
    has_leader = any(replica.cluster == cluster and replica.leader for replica in world.replicas)
    require(has_leader, "staging", "the copy keeps production from electing a leader")
    world.discard(staging)
    yield FORGET_SECONDS


def empty_the_listed_nodes(world: World) -> Script:
    """``peers`` lists only the first nodes of a cluster that has grown, and they all start with empty directories."""
    size = max(world.sizes)
    listed = routines.members_alone(world)[:size]
    newcomers = [world.add_voter() for _ in range(size + 2 - len(world.machines))]
    yield from faults.start_all(world, newcomers)
    yield from routines.await_ready(world, newcomers, routines.STEADY_SECONDS)
    addresses = [machine.address for machine in listed]

    def a_fixed_list(caller: Machine, _: list[str]) -> list[str]:
        return addresses

    with _dns(world, a_fixed_list):
        clusters = len(world.laws.histories)
        for machine in listed:
            world.discard(machine)
        yield world.random.choice((0.0, 1.0, 30.0))
        for machine in [world.add_voter(old.name, old.address) for old in listed]:
            world.start(machine)
        yield 10.0
        require(len(world.laws.histories) == clusters, "one cluster", "the emptied nodes have founded another")


def grow_behind_stale_resolver(world: World) -> Script:
    """A resolver keeps an answer that has only new nodes."""
    routines.members_alone(world)
    newcomers = [world.add_voter() for _ in range(max(world.sizes) + 1)]

    def stale(caller: Machine, addresses: list[str]) -> list[str]:
        return [machine.address for machine in newcomers[1:]] if caller in newcomers else addresses

    world.network.lists_stopped, lists_stopped = False, world.network.lists_stopped
    with _dns(world, stale):
        clusters = len(world.laws.histories)
        for machine in newcomers:
            world.start(machine)
        yield 5.0
        require(len(world.laws.histories) == clusters, "one cluster", "the new nodes have founded another")
    world.network.lists_stopped = lists_stopped
    yield from routines.await_ready(world, newcomers, routines.STEADY_SECONDS)


def copy_voter(world: World) -> Script:
    """Two machines start from the disk of a voter that is gone. Later each is cut off with some of the others."""
    (gone, *voters), _ = _voters_and_others(world)
    if len(voters) < 2:
        return
    world.discard(gone)
    yield 2.0
    world.laws.copied.add(gone.id)
    copies = [world.add_voter(gone.name) for _ in range(2)]
    for copy in copies:
        copy.settings, copy.disk = gone.settings, replace(gone.disk, entries=list(gone.disk.entries))
        world.start(copy)

    def complaint() -> str:
        if not all(copy.process and copy.process.duplicates for copy in copies):
            return "a copy raises no alarm"
        return "" if sum(bool(copy.disk.record.withdrawal) for copy in copies) == 1 else "not exactly one has withdrawn"

    yield from world.expect("copies", 15, complaint)
    used, unused = sorted(copies, key=lambda copy: copy.disk.record.withdrawal)
    require(len(unused.disk.entries) <= len(used.disk.entries), "copies", f"{unused} withdraws, but has the newer log")
    places = dict(world.history.configuration.places)
    require(places[used.id].decode().endswith(used.address), "copies", f"the address of {used} is not recorded")
    if world.random.random() < 0.5:
        world.kill(unused)
        world.start(unused)
    world.clock.spawn(faults.cut_off(world, [unused, *voters[: (len(voters) + 1) // 2]], 5.0))
    for _ in range(12):
        yield 0.5
        world.write()
    world.discard(unused)
    yield 1.0  # its last answer may still be on its way, and raise the alarm once more
    yield from world.expect(
        "copies", 25, lambda: "the alarm goes on" if used.process and used.process.duplicates else ""
    )


def restart_without_dns(world: World) -> Script:
    """A node restarts at a new address while the name in ``peers`` does not resolve."""
    voters, _ = _voters_and_others(world)
    if len(voters) < 3:
        return

    def down(caller: Machine, addresses: list[str]) -> list[str]:
        return []

    with _dns(world, down):
        world.discard(voters[0])
        world.bring_back(voters[0])
        world.start(voters[0])
        yield from routines.await_ready(world, voters[:1], routines.STEADY_SECONDS)


def lose_all_data(world: World) -> Script:
    """Nodes without disks restart one after the other, so the empty ones pass the id of a dead cluster on."""
    (last, *first), others = _voters_and_others(world)
    if len(first) < 2:
        return
    cluster = last.disk.record.cluster
    for group in (first + others, [last]):
        for machine in group:
            world.discard(machine)
        for machine in group:
            world.start(world.add_voter(machine.name, machine.address))
        yield 10.0
    require(all(one.disk.record.cluster == cluster for one in world.machines), "one cluster", "another was founded")
    yield from _recover_as_advised(world, world.random.choice(world.machines), "no node that answers has any")


ALL = (
    return_after_recovery,
    recover_two_directories,
    start_staging_from_copy,
    empty_the_listed_nodes,
    grow_behind_stale_resolver,
    copy_voter,
    restart_without_dns,
    lose_all_data,
)
