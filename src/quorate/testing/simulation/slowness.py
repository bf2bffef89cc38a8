"""Nodes whose process, disk or link is slow, and leaders that hand over by the rules of a real node.

The slowness acts on the simulated cluster, and the moves are transfers of its Raft cores. The reports of the voters are
drawn from the same slowness, in place of the probes of ``speeds.pxi``. The invariant is that leadership settles:

- A leader hands over only to a voter that is less slow. So nothing moves if no node is slow, or if all are.
- No move comes right after another.
- If the slowness follows the leader, one move shows that, and there is no second one.
"""

from __future__ import annotations

import itertools
import random
import statistics
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorate.node.cluster.slow_leader import WAIT_FIRST, Cause, Evidence, Move, Report, Round, judge
from quorate.raft import TransferLeadership
from quorate.testing.simulation.failure import Violation
from quorate.testing.simulation.node import SimNode
from quorate.testing.simulation.world import SECOND, World

__all__ = ["CAUSES", "Slowness"]

CAUSES: Final[dict[Cause, float]] = {"process": 0.09, "disk": 0.05, "link": 0.05}
"""For each cause, the seconds for :meth:`Slowness.slow` that make a node much slower than the others."""
ROUND_US: Final = 400_000
PROBE_US: Final = 25_000
PERIOD_US: Final = 100_000
"""A throttled process runs for a part of each period."""
TAKE_OVER_US: Final = 2 * SECOND
"""A leader that begins within this time after a move counts as its result."""


class _Moved(NamedTuple):
    at: int
    leader: int
    move: Move


@dataclass
class _Process:
    """What one process of a node knows, and loses in a crash."""

    is_throttled_now: bool = False
    evidence: Evidence = field(default_factory=Evidence)
    last_move: _Moved | None = None


class Slowness:
    """Slows nodes of a simulated cluster down, and lets its leaders judge their own speed.

    A profile with ``slow_nodes`` brings its own, as ``cluster.faults.slowness``.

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
        self._slowed: dict[tuple[int, Cause], int] = {}  # microseconds
        self._processes: dict[tuple[SimNode, int], _Process] = {}
        self._commit_before = 0
        self._steady: object = None  # the term and the voters, while only the slowness that follows the leader acts
        self._steady_since = 0
        world.after(ROUND_US, self._end_round, None)
        world.after(PERIOD_US, self._begin_period, None)

    @property
    def is_active(self) -> bool:
        """Whether any node is slow."""
        return self.follows_leader is not None or any(self._slowed.values())

    def slow(self, id: int, cause: Cause, seconds: float) -> None:
        """Stop a node's process for so long in each period, or add so much to its syncs or round trips. 0 ends that."""
        extra = self._slowed[id, cause] = int(seconds * SECOND)
        if cause == "disk" and id in self._world.nodes:
            shortest, longest = self._world.disk_us
            self._world.nodes[id].disk_us = (shortest + extra, longest + extra)
        elif cause == "link":
            self._world.network.delays_us[id] = extra // 2

    def end(self) -> None:
        """Let all nodes be fast again."""
        self.follows_leader = None
        for id, cause in self._slowed:
            self.slow(id, cause, 0.0)

    def _process(self, node: SimNode) -> _Process:
        return self._processes.setdefault((node, node.life), _Process())

    # -- throttling

    def _begin_period(self, _: None) -> None:
        world = self._world
        if self.follows_leader is not None:
            cause, seconds = self.follows_leader
            for id in world.nodes:
                self.slow(id, cause, seconds if id == world.guess_leader() else 0.0)
        for id, node in world.nodes.items():
            if (stop := self._slowed.get((id, "process"))) and node.up and not node.paused:
                node.pause()
                self._process(node).is_throttled_now = True
                world.after(stop, self._resume, (node, node.life))
        world.after(PERIOD_US, self._begin_period, None)

    def _resume(self, process: tuple[SimNode, int]) -> None:
        node, life = process
        self._processes[process].is_throttled_now = False
        if node.life == life:
            node.resume()

    # -- the leader's rounds

    def _end_round(self, _: None) -> None:
        world = self._world
        world.after(ROUND_US, self._end_round, None)
        leader = world.nodes.get(world.guess_leader())
        if leader is None or not self._runs(leader):
            self._steady = None
            return
        voters = list(dict.fromkeys((leader.id, *leader.configuration.incoming)))
        reports = {id: self._report(id, voters) if self._reach(leader.id, id) else None for id in voters}
        self._commit_before = leader.commit
        self._note_steadiness(leader, reports)
        process = self._process(leader)
        process.evidence, move = judge(process.evidence, Round(leader.id, leader.term, world.now / SECOND, reports))
        if move is not None and world.raft_config.move_slow_leader:
            self._check_settles(leader, move, reports)
            process.last_move = _Moved(world.now, leader.id, move)
            self.moves.append(process.last_move)
            target = move.target
            leader.feed(lambda now: TransferLeadership(target, now=now))

    def _runs(self, node: SimNode) -> bool:
        return node.up and (not node.paused or self._process(node).is_throttled_now)

    def _reach(self, *ids: int) -> bool:
        """Return whether these nodes run, and can all exchange messages."""
        world = self._world
        links = itertools.starmap(world.network.is_open, itertools.permutations(ids, 2))
        return all(id in world.nodes and self._runs(world.nodes[id]) for id in ids) and all(links)

    def _report(self, id: int, voters: list[int]) -> Report:
        world, draw = self._world, self._random.uniform
        node = world.nodes[id]
        probes = range(ROUND_US // PROBE_US)
        stop, delays = self._slowed.get((id, "process"), 0), world.network.delays_us
        trips = {
            other: min(2 * draw(*world.profile.latency_us) for _ in probes)
            + 2 * (delays.get(id, 0) + delays.get(other, 0))
            for other in voters
            if other != id and self._reach(id, other)
        }
        last = self._process(node).last_move
        return Report(
            lateness=statistics.fmean(max(0.0, stop - draw(0, PERIOD_US)) for _ in probes) / SECOND,
            sync=statistics.fmean(draw(*node.disk_us) for _ in probes) / SECOND,
            trips={other: trip / SECOND for other, trip in trips.items()},
            is_healthy=node.disk.last >= self._commit_before,
            moves=last.move.moves if last else 0,
            moved_ago=(world.now - last.at) / SECOND if last else 0.0,
        )

    # -- the invariant

    def _note_steadiness(self, leader: SimNode, reports: dict[int, Report | None]) -> None:
        is_whole = self._reach(*reports) and all(report and report.is_healthy for report in reports.values())
        steady = (leader.term, list(reports)) if is_whole and self.follows_leader else None
        if steady is None or steady != self._steady:
            self._steady, self._steady_since = steady, self._world.now

    def _check_settles(self, leader: SimNode, move: Move, reports: dict[int, Report | None]) -> None:
        problem = ""
        ours, theirs = self._delays(leader.id), self._delays(move.target)
        # If a link is cut, a leader may be slow only because it cannot reach the fast voters.
        running = [id for id in reports if self._reach(id)]
        if self._reach(*running) and all(own <= other for own, other in zip(ours, theirs, strict=True)):
            problem = f"although node {move.target} is no faster"
        # A leader that cannot hear the previous one may not know of its move, and a restart forgets it.
        if self.moves and (report := reports.get((last := self.moves[-1]).leader)) and report.moves:
            if self._world.now - last.at < WAIT_FIRST * SECOND:
                problem = "right after the last move"
            elif last.leader != leader.id and self._steady and 0 < self._steady_since - last.at < TAKE_OVER_US:
                problem = "although the slowness has followed it"
        if problem:
            raise Violation("leadership settles", f"node {leader.id} hands over {problem}")

    def _delays(self, id: int) -> tuple[int, int, int]:
        """Return how slow the process, the disk and the link of a node are."""
        world = self._world
        return self._slowed.get((id, "process"), 0), world.nodes[id].disk_us[0], world.network.delays_us.get(id, 0)
