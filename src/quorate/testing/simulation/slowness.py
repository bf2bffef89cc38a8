"""Nodes whose process, disk or link is slow, and leaders that hand over by the rules of a real node.

The slowness acts on the simulated cluster, and the moves are transfers of its Raft cores. The reports of the voters are
drawn from the same slowness, in place of the probes of ``speeds.pxi``. The invariant is that leadership settles.
"""

from __future__ import annotations

import random
import statistics
from typing import Final, NamedTuple

from quorate.node.cluster.slow_leader import WAIT_FIRST, Cause, Evidence, Move, Report, Round, judge
from quorate.raft import TransferLeadership
from quorate.testing.simulation.failure import Violation
from quorate.testing.simulation.node import SimNode
from quorate.testing.simulation.world import SECOND, World

__all__ = ["Slowness"]

ROUND_US: Final = 400_000
PROBE_US: Final = 25_000
PERIOD_US: Final = 100_000
"""A throttled process runs for a part of each period."""


class _Moved(NamedTuple):
    at: int
    leader: int
    move: Move


class Slowness:
    """Slows nodes of a simulated cluster down, and lets its leaders judge their own speed.

    >>> from quorate.testing.simulation.cluster import SimCluster
    >>> cluster = SimCluster(seed=1, profile="calm")
    >>> slowness = Slowness(cluster)
    >>> slowness.slow(cluster.leader(), "disk", 0.05)
    >>> [made.move.cause for made in cluster.run(5) and slowness.moves]
    ['disk']
    """

    def __init__(self, world: World) -> None:
        self.moves: list[_Moved] = []
        self.follows_leader: tuple[Cause, float] | None = None
        """The arguments of :meth:`slow` for whichever node leads. All others are fast then."""
        self._world = world
        self._random = random.Random(f"{world.seed}/slowness")
        self._stops: dict[int, int] = {}
        self._evidence: dict[int, Evidence] = {}
        self._commit_before = 0
        world.after(ROUND_US, self._end_round, None)
        world.after(PERIOD_US, self._begin_period, None)

    def slow(self, id: int, cause: Cause, seconds: float) -> None:
        """Stop a node's process for so long in each period, or add so much to its syncs or round trips. 0 ends that."""
        extra = int(seconds * SECOND)
        if cause == "process":
            self._stops[id] = extra
        elif cause == "disk":
            shortest, longest = self._world.disk_us
            self._world.nodes[id].disk_us = (shortest + extra, longest + extra)
        else:
            self._world.network.delays_us[id] = extra // 2

    def _begin_period(self, _: None) -> None:
        world = self._world
        if self.follows_leader is not None:
            cause, seconds = self.follows_leader
            for id in world.nodes:
                self.slow(id, cause, seconds if id == world.guess_leader() else 0.0)
        for id, stop in self._stops.items():
            if stop and world.nodes[id].up:
                world.nodes[id].pause()
                world.after(stop, SimNode.resume, world.nodes[id])
        world.after(PERIOD_US, self._begin_period, None)

    def _end_round(self, _: None) -> None:
        world = self._world
        world.after(ROUND_US, self._end_round, None)
        leader = world.nodes.get(world.guess_leader())
        if leader is None or not self._runs(leader) or not world.raft_config.move_slow_leader:
            return
        reports = {id: self._report(node) if self._reaches(leader, node) else None for id, node in world.nodes.items()}
        self._commit_before = leader.commit
        round = Round(leader.id, leader.term, world.now / SECOND, reports)
        self._evidence[leader.id], move = judge(self._evidence.get(leader.id, Evidence()), round)
        if move is not None:
            self._check_settles(leader, reports)
            self.moves.append(_Moved(world.now, leader.id, move))
            target = move.target
            leader.feed(lambda now: TransferLeadership(target, now=now))

    def _check_settles(self, leader: SimNode, reports: dict[int, Report | None]) -> None:
        if self._added_delay(leader) == 0:
            raise Violation("leadership settles", f"node {leader.id} hands over although it is not slow")
        # A leader that cannot hear the previous one does not know of its move.
        if self.moves and reports[self.moves[-1].leader] and self._world.now - self.moves[-1].at < WAIT_FIRST * SECOND:
            raise Violation("leadership settles", f"node {leader.id} hands over right after the last move")

    def _added_delay(self, node: SimNode) -> int:
        world = self._world
        slow_disk = node.disk_us[0] - world.disk_us[0]
        return self._stops.get(node.id, 0) + slow_disk + world.network.delays_us.get(node.id, 0)

    def _runs(self, node: SimNode) -> bool:
        return node.up and (not node.paused or bool(self._stops.get(node.id)))

    def _reaches(self, node: SimNode, other: SimNode) -> bool:
        network = self._world.network
        return self._runs(other) and network.is_open(node.id, other.id) and network.is_open(other.id, node.id)

    def _report(self, node: SimNode) -> Report:
        world, draw = self._world, self._random.uniform
        probes = range(ROUND_US // PROBE_US)
        stop, delays = self._stops.get(node.id, 0), world.network.delays_us
        trips = {
            id: min(2 * draw(*world.profile.latency_us) for _ in probes)
            + 2 * (delays.get(node.id, 0) + delays.get(id, 0))
            for id, other in world.nodes.items()
            if other is not node and self._reaches(node, other)
        }
        last = next((made for made in reversed(self.moves) if made.leader == node.id), None)
        return Report(
            lateness=statistics.fmean(max(0.0, stop - draw(0, PERIOD_US)) for _ in probes) / SECOND,
            sync=statistics.fmean(draw(*node.disk_us) for _ in probes) / SECOND,
            trips={id: trip / SECOND for id, trip in trips.items()},
            is_healthy=node.disk.last >= self._commit_before,
            moves=last.move.moves if last else 0,
            moved_ago=(world.now - last.at) / SECOND if last else 0.0,
        )
