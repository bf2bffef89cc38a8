"""The gate's seeds of the simulator, and the planted bugs that these same seeds must catch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from autopilot.simulator import faults, losses, routines, split_brains, stories
from autopilot.simulator.clock import Script
from autopilot.simulator.laws import Violation, require
from autopilot.simulator.process import Process
from autopilot.simulator.world import World
from quorate.cli.data import survival
from quorate.node.autopilot import (
    bootstrap,
    duplicates,
    governor,
    health,
    pilot,
    policy,
    recovery,
    situation,
    succession,
)
from quorate.node.autopilot.documents import Ballot

Story = Callable[[World, int], Script]


def play(story: Story, seed: int, *, skips: bool = True) -> World:
    world = World(seed, skips=skips)
    try:
        world.clock.run(story(world, seed))
    except Violation:
        print(f"seed {seed}", *world.trace, sep="\n")
        raise
    return world


def contested_founding(world: World, seed: int) -> Script:
    yield from stories.found_in_contest(world, 4)


def too_few(world: World, seed: int) -> Script:
    yield from faults.start_all(world, [world.add(), world.add()])
    yield 10.0


def alone(episode: stories.Episode, nodes: int) -> Story:
    def story(world: World, seed: int) -> Script:
        world.replace_after = 10.0
        yield from stories.found(world, nodes)
        yield from stories.settle(world)
        world.write()
        yield from episode(world)
        yield from stories.settle(world)

    return story


def join_from_other_zones(world: World, seed: int) -> Script:
    """One zone has all five votes when nodes come from two others."""
    for zones in "xxxxx", "yyzz":
        for zone in zones:
            machine = world.add()
            machine.settings = replace(machine.settings, zone=zone)
            world.start(machine)
        yield from stories.settle(world)
    yield from losses.try_loss(world)


def laid_out(episode: stories.Episode, nodes: int, *, hosts: int = 0, zones: int = 0, memory: int = 0) -> Story:
    """Three nodes with disks found the cluster, and the last ``memory`` of the others have none."""

    def story(world: World, seed: int) -> Script:
        world.replace_after, world.network.hosts, world.zones = 10.0, hosts, zones
        yield from stories.found(world, 3)
        for number in range(3, nodes):
            world.memory_rate = float(number >= nodes - memory)
            world.start(world.add())
        yield from stories.settle(world)
        yield from episode(world)
        yield from stories.settle(world)

    return story


def in_containers(story: Story) -> Story:
    def contained(world: World, seed: int) -> Script:
        world.network.has_containers = True
        return story(world, seed)

    return contained


def stop_beside_silent_voters(world: World) -> Script:
    """Two of five voters crash, and then a third is stopped."""
    first, second, third = world.random.sample(world.machines, 3)
    world.kill(first)
    world.kill(second)
    yield 2.0
    yield from world.stop(third)
    yield 2.0
    require(world.leader, "running majority", "the cluster has no leader")


def stop_one_for_good(world: World) -> Script:
    yield from world.stop(world.machines[0])
    world.discard(world.machines[0])


def stop_most_voters(world: World) -> Script:
    """The leader stops, and so do the voters to which it would first turn."""
    assert world.leader
    voters = [machine for id in world.leader.configuration.incoming for machine in world.machines if machine.id == id]
    voters.sort(key=lambda machine: machine is not world.leader.machine)
    yield from routines.stop_together(world, voters[:4])


def lose_majority(world: World) -> Script:
    """Three of five disks are lost, and one survivor has missed the last writes."""
    behind, _, *lost = world.random.sample(world.machines, 5)
    world.kill(behind)
    for _ in range(3):
        yield 0.5
        world.write()
    for machine in lost:
        world.discard(machine)


GATE: dict[str, tuple[Story, int]] = {
    "whole stories": (stories.story, 20),
    "founding": (contested_founding, 40),
    "too few": (too_few, 1),
    "scale in": (alone(routines.scale_in, 9), 4),
    "most voters stop": (alone(stop_most_voters, 7), 8),
    "rollout of five": (alone(routines.roll_out, 5), 2),
    "rollout": (alone(routines.roll_out, 3), 8),
    "lost volume": (alone(routines.lose_volume, 3), 3),
    "brief flapping": (alone(routines.flap_briefly, 4), 3),
    "slow flapping": (alone(routines.flap_slowly, 5), 2),
    "namesake": (alone(routines.start_namesake, 3), 1),
    "removal": (alone(faults.remove_member, 4), 3),
    "silent voters": (alone(stop_beside_silent_voters, 5), 3),
    "lost majority": (alone(lose_majority, 5), 10),
    "four nodes": (alone(stop_one_for_good, 5), 1),
    "zones": (join_from_other_zones, 2),
    "hosts": (laid_out(losses.try_loss, 7, hosts=3), 3),
    "one host": (laid_out(losses.try_loss, 3, hosts=1), 8),
    "containers": (in_containers(laid_out(losses.try_loss, 9, hosts=3)), 6),
    "containers on one host": (in_containers(laid_out(losses.try_loss, 3, hosts=1)), 8),
    "memory": (laid_out(losses.lose_memory, 6, memory=3), 3),
    "autoscaling": (alone(routines.replace_all, 3), 2),
    "larger size": (alone(routines.visit_with_larger_size, 3), 4),
    "recycling": (alone(routines.recycle_often, 5), 2),
    "recycled leaders": (alone(routines.die_beside_recycling, 4), 3),
    "recycled leaders and a full disk": (alone(routines.fill_disk_beside_recycling, 4), 3),
    "restarts": (alone(routines.restart_often, 5), 2),
    "full disk": (alone(losses.keep_disk_full, 4), 2),
    "lasting lag": (alone(losses.keep_lagging, 3), 3),
    "one-way link": (alone(losses.keep_link_blocked, 4), 4),
    "crash loop": (alone(losses.keep_crashing, 4), 2),
    **{event.__name__: (alone(event, 3), 4) for event in split_brains.ALL},
    "copy_voter": (alone(split_brains.copy_voter, 3), 8),
    "return_after_recovery": (alone(split_brains.return_after_recovery, 3), 30),
    "recover_two_directories": (alone(split_brains.recover_two_directories, 3), 12),
    "start_staging_from_copy": (alone(split_brains.start_staging_from_copy, 3), 12),
}


def play_gate(name: str) -> None:
    story, seeds = GATE[name]
    for seed in range(1, seeds + 1):
        play(story, seed)


@pytest.mark.parametrize("name", GATE)
def test_laws_hold(name: str) -> None:
    play_gate(name)


def test_fourth_voter_keeps_its_vote_while_a_fifth_node_catches_up() -> None:
    def episode(world: World) -> Script:
        history = world.history
        yield from stop_one_for_good(world)
        yield policy.EVEN_SECONDS - 1
        world.network.laggards.append(fifth := world.add())
        world.start(fifth)
        yield policy.EVEN_SECONDS - 1
        assert len(history.configuration.incoming) == 4
        world.network.laggards.clear()

    play(alone(episode, 5), 1)


def test_63_newcomers_are_ready_soon_and_ask_few_questions(monkeypatch: pytest.MonkeyPatch) -> None:
    def story(world: World, seed: int) -> Script:
        world.sizes = (1,)
        yield from stories.found(world, 1)
        yield from stories.settle(world)
        for machine in (machines := [world.add() for _ in range(63)]):
            world.start(machine)
        yield from routines.await_ready(world, machines, 10.0)

    questions, ask = [], Process.ask
    monkeypatch.setattr(Process, "ask", lambda *arguments: (questions.append(arguments), ask(*arguments)))
    assert play(story, 1).laws.counts["decisions"] < 32
    assert len(questions) < 64 * 63, "they have cost more than if each had asked all others once"


def test_laws_hold_if_no_time_is_skipped() -> None:
    assert play(alone(faults.move_all, 5), 1, skips=False).clock.raft_lag == 0


@pytest.mark.parametrize(
    "seed",
    [254, 300, 895, 1260],
    ids=["trouble in the roster", "removal before a recovery", "traits of a former member", "disk that was full"],
)
def test_laws_accept_what_a_correct_cluster_does(seed: int) -> None:
    play(stories.story, seed)


def test_seed_repeats_its_story() -> None:
    assert play(stories.story, 1).trace == play(stories.story, 1).trace


def test_silent_learner_is_forgotten_after_an_hour_and_joins_again() -> None:
    def episode(world: World) -> Script:
        history = world.history
        (spare,) = (machine for machine in world.machines if machine.id in history.configuration.learners)
        world.kill(spare)
        yield 3590.0
        assert spare.id in history.configuration.learners
        yield 40.0
        assert not history.configuration.learners

    assert len(play(alone(episode, 4), 1).history.configuration.learners) == 1


# Each planted bug takes the real function, and then its arguments.


def ignore_silent_peers(real: Any, quorum: Any, discovery: Any) -> Any:
    return (
        "" if len(quorum) >= 3 and all(card.may_found and card.address for card in quorum) else real(quorum, discovery)
    )


def ignore_size(real: Any, quorum: Any, discovery: Any) -> Any:
    return real([card._replace(size=1) for card in quorum], discovery)


def ignore_accepted_proposals(real: Any, self: Any, record: Any, quorum: Any) -> Any:
    return real(self, record, [card._replace(accepted=None) for card in quorum])


def forget_promise(real: Any, record: Any, cards: Any) -> Any:
    lower = [card for card in cards if card.accepted and card.accepted.ballot < record.promised]
    if lower and record.accepted is None:
        return real(record._replace(promised=Ballot()), [lower[0]._replace(promised=Ballot())])
    return real(record, cards)


def skip_second_phase(real: Any, self: Any, record: Any, quorum: Any, now: float) -> Any:
    return real(self, record, [card._replace(accepted=record.accepted) for card in quorum], now)


def assume(real: Any, situation: Any, **health: Any) -> Any:
    return real(situation._replace(members=[member._replace(**health) for member in situation.members]))


def replace_at_once(real: Any, situation: Any) -> Any:
    return real(situation._replace(replace_after=0.0))


def shrink_below_size(real: Any, situation: Any) -> Any:
    members = [member._replace(card=member.card and member.card._replace(size=1)) for member in situation.members]
    return real(situation._replace(members=members))


def never(real: Any, *arguments: Any) -> None:
    return None


def ignore_card(field: str, value: Any, real: Any, situation: Any) -> Any:
    members = [
        member._replace(card=member.card and member.card._replace(**{field: value})) for member in situation.members
    ]
    return real(situation._replace(members=members))


def count_order_as_absence(real: Any, self: Any, card: Any) -> Any:
    return real(self, card._replace(is_leaving=False))


def remove_disk_first(real: Any, situation: Any, spares: Any) -> Any:
    plan = real(situation, spares)
    return plan._replace(surplus=[]) if any(voter.is_leaving for voter in situation.voters) else plan


def ignore_newer_logs(real: Any, own: Any, cards: Any) -> Any:
    return real(own, [card._replace(last_entry=(0, 0)) for card in cards])


def settle_alone(real: Any, self: Any, own: Any, record: Any, view: Any, now: float) -> Any:
    return record._replace(claims=(), predecessors=record.claims or record.predecessors), ""


def ignore_boot_ids(real: Any, nodes: Any) -> Any:
    return real([(address, "") for address, _ in nodes])


def hear_no_data(real: Any, self: Any, message: Any, now: float) -> Any:
    return real(self, message._replace(address="", has_data=False) if message.has_data else message, now)


BUGS = {
    "ignores a member's call": (pilot.Pilot, "hear", hear_no_data, "grow_behind_stale_resolver", "reached founder"),
    "follows no successor": (
        succession.Succession,
        "find_successors",
        lambda *_: [],
        "return_after_recovery",
        "recovered cluster",
    ),
    "follows a copy": (recovery, "find_copies", lambda *_: set(), "start_staging_from_copy", "(staging|copies)"),
    "yields to nobody": (
        succession.Succession,
        "settle_claims",
        settle_alone,
        "recover_two_directories",
        "one successor",
    ),
    "uses both copies": (duplicates, "choose_unused", lambda *_: (), "copy_voter", "copies"),
    "founds without a silent peer": (bootstrap, "find_obstacle", ignore_silent_peers, "founding", "founding"),
    "founds with too few": (bootstrap, "find_obstacle", ignore_size, "too few", "founding"),
    "adopts no proposal": (bootstrap.Proposer, "_propose", ignore_accepted_proposals, "founding", "one cluster"),
    "breaks a promise": (bootstrap, "accept", forget_promise, "founding", "founding"),
    "awaits no acceptance": (bootstrap.Proposer, "advance", skip_second_phase, "founding", "founding"),
    "counts on silent voters": (
        policy,
        "decide",
        partial(assume, answers=True, is_caught_up=True),
        "silent voters",
        "running majority",
    ),
    "trusts a flapping node": (health.History, "is_steady", lambda *_: True, "slow flapping", "flapping"),
    "replaces at once": (policy, "decide", replace_at_once, "brief flapping", "flapping"),
    "shrinks below size": (policy, "_take_vote", shrink_below_size, "rollout", "size"),
    "hands no vote on": (policy, "_take_vote", never, "scale in", "scaling in"),
    "reads no cards first": (governor.Governor, "_has_tried", lambda *_: True, "most voters stop", "scaling in"),
    "stays even": (policy, "_drop_vote", never, "four nodes", "settling"),
    "is ready before its vote": (policy, "is_vote_due", never, "rollout of five", "readiness"),
    "ignores zones": (policy, "decide", partial(ignore_card, "zone", ""), "zones", "settling"),
    "moves no vote": (policy, "_spread_votes", never, "zones", "settling"),
    "ignores disks": (policy, "decide", partial(ignore_card, "is_durable", True), "memory", "(settling|disks)"),
    "lets a disk go first": (policy, "_plan", remove_disk_first, "memory", "disks"),
    "is ready beside a dead voter": (policy, "may_be_ready", lambda _, it: it.members, "autoscaling", "replacement"),
    "keeps a larger size": (policy, "_step_aside", never, "larger size", "size"),
    "punishes a stop": (health.History, "note_card", count_order_as_absence, "restarts", "flapping"),
    "keeps a full disk": (policy, "decide", partial(assume, is_failing=False), "full disk", "health"),
    "counts from zero": (health.History, "inherit", never, "recycled leaders and a full disk", "recycling"),
    "keeps a crash loop": (policy, "decide", partial(assume, is_failing=False), "crash loop", "health"),
    "ignores links": (governor, "find_cuts", lambda *_: {}, "one-way link", "health"),
    "counts a lagging voter": (survival, "troubles", lambda *_: {}, "lasting lag", "survival"),
    "tells no hosts apart": (survival, "hosts_of", lambda _, nodes: [at for at, _ in nodes], "one host", "survival"),
    "reports containers as hosts": (survival, "hosts_of", ignore_boot_ids, "containers on one host", "survival"),
    "spreads votes over containers": (situation, "hosts_of", ignore_boot_ids, "containers", "settling"),
    "forgets a removal": (policy, "_was_removed", never, "removal", "removal"),
    "recovers an older log": (recovery, "find_objection", ignore_newer_logs, "lost majority", "writes"),
}
"""Where each is planted, the seeds that catch it, and the law that it breaks."""


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_fails_the_gate(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, function, bug, seeds, law = BUGS[name]
    real = getattr(owner, function)
    monkeypatch.setattr(owner, function, lambda *arguments: bug(real, *arguments))
    with pytest.raises(Violation, match=f"^{law}:"):
        play_gate(seeds)
