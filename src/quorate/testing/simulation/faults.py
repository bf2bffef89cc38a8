"""The faults of a run: each kind begins at random moments, as often as the profile says, and ends some time later.

Each kind is one method of :class:`Faults` with the name that it has in a :class:`Profile`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple, final

from quorate.raft import Campaign, DiskStalled, ForgetLeader, TransferLeadership
from quorate.testing.simulation.membership import MembershipOperator
from quorate.testing.simulation.node import SimNode
from quorate.testing.simulation.profiles import Profile
from quorate.testing.simulation.rollbacks import DiskCopy, RollbackCheckers
from quorate.testing.simulation.slowness import CAUSES, Slowness
from quorate.testing.simulation.world import SECOND, World

__all__ = ["FAULTS", "Faults"]

FAULTS: Final = (
    "crash",
    "pause",
    "partition",
    "one_way",
    "isolate_leader",
    "weather",
    "slow_disk",
    "disk_error",
    "disk_stall",
    "clock_rate",
    "clock_jump",
    "hint",
    "transfer",
    "campaign",
    "forget_leader",
    "flood",
    "membership",
    "wipe",
    "restart_all",
    "rollback",
    "slow_nodes",
)
ALWAYS: Final = ("membership", "rollback", "slow_nodes")
"""Kinds that a swarm never leaves out, because a profile that has them is about them."""
UNKNOWN_NODE: Final = 99


class _Kind(NamedTuple):
    name: str
    mean_seconds: float
    """Between two faults of this kind."""
    begin: Callable[[], bool]


@final
class Faults:
    """Begins faults while ``world.faults_active`` is set. ``counts`` says how often each kind has happened.

    The methods of the kinds return whether the fault was possible at that moment.
    """

    __slots__ = (
        "_are_planned",
        "_is_careful",
        "_kinds",
        "_operator",
        "_profile",
        "_random",
        "_world",
        "counts",
        "slowness",
    )

    def __init__(self, world: World, operator: MembershipOperator, profile: Profile, draw: random.Random) -> None:
        self._world = world
        self._operator = operator
        self._profile = profile
        self._random = random.Random(f"{world.seed}/faults")
        self._kinds: list[_Kind] = []
        for name in FAULTS:
            mean = getattr(profile, name)
            if mean and (not profile.swarm or name in ALWAYS or draw.random() < 0.6):
                self._kinds.append(_Kind(name, mean, getattr(self, name)))
        self._are_planned = False
        self._is_careful = random.Random(f"{world.seed}/rollbacks").random() < 0.5
        """Whether a disk goes back only if a majority has everything. Otherwise nearly every run loses something."""
        self.counts: dict[str, int] = {}
        self.slowness = Slowness(world) if profile.slow_nodes else None

    def begin(self) -> None:
        """Let faults happen from now on."""
        if not self._world.faults_active:
            self._world.calm_weather()
        self._world.faults_active = True
        if not self._are_planned:
            self._are_planned = True
            for kind in self._kinds:
                self._plan(kind)

    def end(self) -> None:
        """Begin no new fault. Those that have begun continue until they end, or until the cluster is healed."""
        self._world.faults_active = False

    def _plan(self, kind: _Kind) -> None:
        delay = int(self._random.expovariate(1 / kind.mean_seconds) * SECOND)
        self._world.after(delay, self._strike, kind)

    def _strike(self, kind: _Kind) -> None:
        if self._world.faults_active and kind.begin():
            self.counts[kind.name] = self.counts.get(kind.name, 0) + 1
        self._plan(kind)

    # -- helpers

    def _draw_node(self, *, up: bool = True) -> SimNode | None:
        """Return any node, and more often than by chance the leader, because its faults matter most."""
        world = self._world
        if self._random.random() < 0.4:
            leader = world.nodes.get(world.guess_leader())
            if leader is not None:
                return leader
        nodes = [node for node in world.nodes.values() if node.up or not up]
        return self._random.choice(nodes) if nodes else None

    def _end_later(self, mean_seconds: float, end: Callable[[Any], None], argument: Any = None) -> None:
        self._world.after(10_000 + int(self._random.expovariate(1 / mean_seconds) * SECOND), end, argument)

    def _feed(self, make_event: Callable[[int], Any]) -> bool:
        """Feed an event to any running node."""
        node = self._draw_node()
        if node is None:
            return False
        node.feed(make_event)
        return True

    # -- processes

    def crash(self) -> bool:
        """A node crashes and starts again."""
        node = self._draw_node()
        if node is None:
            return False
        node.crash()
        # Some nodes start again so soon that messages to the old process are still on their way.
        self._end_later(0.02 if self._random.random() < 0.3 else 0.7, self._restart, node)
        return True

    def _restart(self, node: SimNode) -> None:
        if self._world.nodes.get(node.id) is node:
            self._world.start_node(node)

    def restart_all(self) -> bool:
        """All nodes lose power at the same moment."""
        for node in list(self._world.nodes.values()):
            node.crash()
            self._end_later(0.3, self._restart, node)
        return True

    def pause(self) -> bool:
        """A process is paused while its clock continues."""
        node = self._draw_node()
        if node is None or node.paused:
            return False
        node.pause()
        self._end_later(0.5, self._resume, (node, node.life))
        return True

    def _resume(self, process: tuple[SimNode, int]) -> None:
        node, life = process
        if node.life == life:
            node.resume()

    def slow_nodes(self) -> bool:
        """Processes, disks or links become slow: the leader's, some, all, or those of whichever node leads."""
        slowness, ids = self.slowness, list(self._world.nodes)
        if slowness is None or slowness.is_active:
            return False
        cause, seconds = self._random.choice(list(CAUSES.items()))
        leader = [self._world.guess_leader() or ids[0]]
        slow = self._random.choice([leader, leader, self._random.sample(ids, len(ids) // 2), ids, []])
        for id in slow:
            slowness.slow(id, cause, seconds)
        if not slow:
            slowness.follows_leader = cause, seconds
        self._end_later(8.0 if slow else 30.0, Slowness.end, slowness)  # a second move could come only after 10 s
        return True

    # -- network

    def partition(self) -> bool:
        """The network splits in two. Sometimes one node still reaches both sides."""
        ids = list(self._world.nodes)
        self._random.shuffle(ids)
        if len(ids) < 2:
            return False
        size = self._random.randint(1, len(ids) - 1)
        left, right = ids[:size], ids[size:]
        if len(right) > 1 and self._random.random() < 0.3:
            right = right[1:]
        self._world.network.cut(left, right)
        self._end_later(1.0, self._mend)
        return True

    def one_way(self) -> bool:
        """Some links work in one direction only."""
        ids = list(self._world.nodes)
        for _ in range(self._random.randint(1, len(ids))):
            source, target = self._random.choice(ids), self._random.choice(ids)
            self._world.network.cut([source], [target], both=False)
        self._end_later(1.0, self._mend)
        return True

    def isolate_leader(self) -> bool:
        """The leader loses its links to all others, in both directions or in one."""
        world = self._world
        leader = world.guess_leader()
        if not leader:
            return False
        others = [id for id in world.nodes if id != leader]
        direction = self._random.random()
        if direction < 0.5:
            world.network.cut([leader], others)
        elif direction < 0.75:
            world.network.cut([leader], others, both=False)
        else:
            world.network.cut(others, [leader], both=False)
        if self._random.random() < 0.5:
            for id in others:  # the connections break, so that all followers notice at once
                world.hint(world.nodes[id])
            if others and self._random.random() < 0.3:  # and an operator reacts at once
                world.nodes[self._random.choice(others)].feed(lambda now: Campaign(now=now))
        self._end_later(0.8 if self._random.random() < 0.9 else 6.0, self._mend)
        return True

    def _mend(self, _: None) -> None:
        self._world.network.mend()

    def weather(self) -> bool:
        """The network loses, delays or duplicates many messages."""
        chance = self._random.random
        self._world.network.set(
            latency_us=(300, self._random.choice([3_000, 30_000, 100_000])),
            loss=chance() * 0.3 if chance() < 0.6 else 0.0,
            duplicate=chance() * 0.3 if chance() < 0.6 else 0.0,
            late=chance() * 0.2 if chance() < 0.6 else 0.0,
            late_us=self._random.choice([50_000, 300_000, 2_000_000]),
        )
        self._end_later(2.0, self._calm_down)
        return True

    def _calm_down(self, _: None) -> None:
        if self._world.faults_active:
            self._world.calm_weather()

    # -- disks

    def slow_disk(self) -> bool:
        """A disk becomes slow, sometimes slower than a leader may wait for it."""
        node = self._draw_node()
        if node is None:
            return False
        factor = self._random.choice([10, 50, 500])
        shortest, longest = self._profile.disk_us
        node.disk_us = (shortest * factor, longest * factor)
        self._end_later(1.5, self._speed_up_disk, node)
        return True

    def _speed_up_disk(self, node: SimNode) -> None:
        node.disk_us = self._profile.disk_us

    def disk_error(self) -> bool:
        """The next sync of a node fails, so the node stops. It starts again later."""
        node = self._draw_node()
        if node is None:
            return False
        self._world.failing_disks.add(node.id)
        self._end_later(1.5, self._restart, node)
        return True

    def disk_stall(self) -> bool:
        """A node is told that its disk is full or stuck, and later that it works again."""
        node = self._draw_node()
        if node is None:
            return False
        node.feed(lambda now: DiskStalled(True, now=now))
        self._end_later(1.0, self._end_stall, (node, node.life))
        return True

    def _end_stall(self, process: tuple[SimNode, int]) -> None:
        node, life = process
        if node.life == life:
            node.feed(lambda now: DiskStalled(False, now=now))

    def rollback(self) -> bool:
        """The disk of a node is copied, and the node returns from that copy later."""
        node, checkers = self._draw_node(up=False), self._world.checkers
        if node is None or not isinstance(checkers, RollbackCheckers):
            return False
        self._end_later(2.0, self._return_from_copy, (node, checkers, checkers.copy_disk(node)))
        return True

    def _return_from_copy(self, copied: tuple[SimNode, RollbackCheckers, DiskCopy]) -> None:
        node, checkers, copy = copied
        if self._world.faults_active and (not self._is_careful or checkers.is_harmless(node, copy)):
            node.crash()
            checkers.roll_back(node, copy)
            self._end_later(0.02 if self._random.random() < 0.3 else 0.3, self._restart, node)
            if self._random.random() < 0.2:  # the leader may have the only other copy of its entries and votes
                self.isolate_leader()

    # -- clocks

    def clock_rate(self) -> bool:
        """A clock runs at another rate from now on."""
        node = self._draw_node(up=False)
        if node is None:
            return False
        drift = self._profile.clock_drift or 0.1
        node.clock.set_rate(self._world.now, 1.0 + self._random.uniform(-drift, drift))
        node.clock_changed()
        return True

    def clock_jump(self) -> bool:
        """A clock jumps forward, or a little back."""
        node = self._draw_node(up=False)
        if node is None:
            return False
        by = self._random.choice([10_000, 100_000, 1_000_000, 60_000_000])
        if self._profile.clock_back and self._random.random() < 0.3:
            by = -min(by, 300_000)
        node.clock.jump(self._world.now, by)
        node.clock_changed()
        return True

    # -- requests to the protocol, at bad moments

    def hint(self) -> bool:
        """A node is told, wrongly, that its leader's connection was closed."""
        node = self._draw_node()
        if node is None:
            return False
        self._world.hint(node)
        return True

    def transfer(self) -> bool:
        """The leader is asked to transfer its leadership to any node, or to one that does not exist."""
        world = self._world
        leader = world.nodes.get(world.guess_leader())
        if leader is None:
            return False
        target = UNKNOWN_NODE if self._random.random() < 0.05 else self._random.choice(list(world.nodes))
        leader.feed(lambda now: TransferLeadership(target, now=now))
        return True

    def campaign(self) -> bool:
        """A node is told to campaign."""
        return self._feed(lambda now: Campaign(now=now))

    def forget_leader(self) -> bool:
        """A node is told to forget its leader."""
        return self._feed(lambda now: ForgetLeader(now=now))

    def flood(self) -> bool:
        """A node that believes it is the leader gets many proposals at once."""
        return self._world.flood(self._random.randint(5, 60))

    # -- members

    def membership(self) -> bool:
        """The operator may change the members."""
        self._operator.act()
        return True

    def wipe(self) -> bool:
        """A node loses its disk for good."""
        return self._operator.wipe_disk()
