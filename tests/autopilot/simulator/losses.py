"""Trouble that lasts, and the promise that a calm cluster survives what `quorate status` calls survivable."""

from __future__ import annotations

from typing import Any

from autopilot.simulator import faults
from autopilot.simulator.clock import Script
from autopilot.simulator.laws import require
from autopilot.simulator.machines import Machine
from autopilot.simulator.routines import STEADY_SECONDS
from autopilot.simulator.world import World
from quorate import raft
from quorate.cli.data import survival
from quorate.node.autopilot.documents import to_json

NOTICE_SECONDS = 20.0
"""After this time, `status` knows of any trouble, even though quiet pilots sleep for longer here."""


def statuses(world: World) -> list[dict[str, Any]]:
    """Return what `query_members` would, as far as `survival.py` reads it."""
    assert world.leader
    configuration, members = world.leader.configuration, []
    for replica in world.replicas:
        machine, process = replica.machine, replica.machine.process
        if process and replica.id in configuration.members:
            others = [other for other in world.replicas if replica.core.leader == replica.id != other.id]
            members.append({
                "id": machine.id, "name": repr(machine), "address": machine.address, "term": replica.core.term,
                "role": "leader" if replica.core.leader == replica.id else "follower", "leader": replica.leader,
                "voter": machine.id in configuration.incoming, "voters": len(configuration.incoming),
                "disk": {"full": machine.is_disk_full}, "uptime": world.clock.now - process.started_at,
                "followers": {repr(other.machine): {"silent": replica.silence(other.id)} for other in others},
                "peers": to_json(process.pilot.card), "boot_id": process.settings.boot_id,
            })  # fmt: skip
    return members


def survivable_losses(world: World) -> list[list[Machine]]:
    """Return each host and zone that `status` says the cluster can lose, and as many voters as it allows."""
    verdict = survival.assess(statuses(world)) if world.leader else None
    if verdict is None or world.leader is None:
        return []
    machines = world.machines
    hosts = sorted({machine.host for machine in machines} - {host.partition(".")[0] for host in verdict.fatal_hosts})
    zones = sorted({machine.settings.zone for machine in machines} - {"", *(verdict.fatal_zones or ())})
    voters = [machine for machine in machines if machine.id in world.leader.configuration.incoming]
    losses = [
        *([machine for machine in machines if machine.host == host] for host in hosts),
        *([machine for machine in machines if machine.settings.zone == zone] for zone in zones),
        *(world.random.sample(voters, verdict.nodes) for _ in range(3)),
    ]
    return [loss for loss in losses if set(loss) & set(voters)]


def try_loss(world: World) -> Script:
    """Cause one of those losses, and require that the cluster still commits a write. The machines stay down."""
    if not (losses := survivable_losses(world)):
        return
    history, lost = world.history, world.random.choice(losses)
    world.laws.counts["losses"] += 1
    for machine in lost:
        world.kill(machine, "is lost, which status calls survivable", is_silent=world.random.random() < 0.3)
    commands = []

    def complaint() -> str:
        if not set(commands).isdisjoint(history.commands):
            return ""
        if world.leader:
            commands.append(world.new_command())
            world.leader.submit(raft.Propose, commands[-1])
        return f"no write is committed without {lost}"

    yield from world.expect("survival", 10.0, complaint)


def _voters(world: World) -> list[Machine]:
    """Return the voters in a random order."""
    voters = [machine for machine in world.machines if machine.id in world.history.configuration.incoming]
    return world.random.sample(voters, len(voters))


def _last(world: World, troubled: list[Machine]) -> Script:
    """Let trouble last. Then one of these voters has yielded if there is a spare, and a loss is survived."""
    history = world.history
    spares = [machine for machine in world.machines if machine.id in history.configuration.learners]
    for _ in range(2):
        world.write()
        yield NOTICE_SECONDS / 2
    if any(spare.settings.voter for spare in spares) and world.random.random() < 0.7:

        def complaint() -> str:
            has_yielded = any(machine.id not in history.configuration.incoming for machine in troubled)
            return "" if has_yielded else f"{troubled} still vote beside a spare"

        yield from world.expect("health", 2 * world.replace_after + STEADY_SECONDS, complaint)
        yield NOTICE_SECONDS
        changes = history.vote_changes
        yield 3 * world.replace_after
        require(history.vote_changes == changes, "health", "the votes keep moving while the trouble stays the same")
    world.clock.stir()
    yield from try_loss(world)


def keep_disk_full(world: World) -> Script:
    machine, *others = _voters(world)
    if len(others) > 1:
        faults.set_disk_full(world, machine, True)
        yield from _last(world, [machine])
        faults.set_disk_full(world, machine, False)


def keep_lagging(world: World) -> Script:
    assert world.leader
    followers = [machine for machine in _voters(world) if machine is not world.leader.machine]
    if len(followers) > 1:
        world.disturb(f"{followers[0]} lags")
        world.network.laggards.append(followers[0])
        yield from _last(world, followers[:1])
        world.network.laggards.clear()


def keep_link_blocked(world: World) -> Script:
    voters = _voters(world)
    if world.leader and world.random.random() < 0.7:  # the leader notices a link of its own anyway
        voters.sort(key=lambda machine: machine.id == world.leader.id)
    if len(voters) > 2:
        faults.set_blocked(world, voters[0], voters[1], True)
        yield from _last(world, voters[:2])
        faults.set_blocked(world, voters[0], voters[1], False)


def keep_crashing(world: World) -> Script:
    """A voter is never silent for ``replace_after``, but is down for most of the time."""
    history, (machine, *others) = world.history, _voters(world)
    spares = [spare for spare in world.machines if spare.id in history.configuration.learners and spare.settings.voter]
    if len(others) < 2 or not spares:
        return
    deadline = world.clock.now + 3 * world.replace_after + STEADY_SECONDS
    while machine.id in history.configuration.incoming:
        require(world.clock.now < deadline, "health", f"{machine} still votes beside a spare")
        world.kill(machine)
        yield 0.7 * world.replace_after
        world.start(machine)
        yield 0.2 * world.replace_after


def lose_memory(world: World) -> Script:
    """While a node with a disk restarts in order, all nodes without one crash. The disks still make a majority."""
    history, voters = world.history, _voters(world)
    disks = [voter for voter in voters if voter.settings.is_durable]
    if 2 * (len(disks) - 1) <= max(world.sizes) or len(disks) == len(voters):
        return
    world.clock.spawn(world.stop(disks[0]))
    if world.random.random() < 0.3:
        yield world.random.uniform(0, world.random.choice((0.05, 0.5, 5)))
    else:  # the worst moment
        for _ in range(1000):
            if disks[0].id in history.configuration.incoming:
                yield world.network.latency
    for machine in world.machines:
        if not machine.settings.is_durable:
            world.discard(machine)
    yield 10.0
    world.start(disks[0])
    yield from world.expect("disks", 10.0, lambda: "" if world.leader else f"{history.configuration} has no leader")


ALL = (keep_disk_full, keep_lagging, keep_link_blocked, keep_crashing, lose_memory)
