"""What the parts of a simulation share: the event queue, the nodes, the network, and the requests that are open.

Every random choice comes from a generator that the seed of the run determines, and everything that happens goes through
one queue, ordered by time and then by the order of planning. So the same arguments give the same run on any machine.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from quorate.raft import LeaderConnectionClosed, Propose, RaftConfig, SnapshotFailed, decode, encode
from quorate.testing.simulation.checkers import Checkers
from quorate.testing.simulation.clock import Clock
from quorate.testing.simulation.failure import Violation
from quorate.testing.simulation.network import Network
from quorate.testing.simulation.node import SimNode
from quorate.testing.simulation.profiles import Profile, draw_profile, draw_settings
from quorate.testing.simulation.requests import Request, UnwatchedRequest
from quorate.testing.simulation.rollbacks import RollbackCheckers
from quorate.testing.simulation.state_machine import StateMachine

__all__ = ["SECOND", "World"]

SECOND: Final = 1_000_000
PLANNED_EVENTS_MAX: Final = 1_000_000
"""More messages and timers than this are a storm that feeds itself."""


class World:
    """The simulation as its nodes, clients and faults see it. :class:`SimCluster` adds what a test needs.

    The arguments are those of ``SimCluster``.
    """

    def __init__(
        self,
        machine: Callable[[], StateMachine],
        *,
        nodes: int,
        seed: int,
        profile: str | Profile,
        config: Mapping[str, Any],
        mutation: str | None,
        trace: int,
    ) -> None:
        self.seed = seed
        self.machine = machine
        self.size = nodes
        self.profile = profile = draw_profile(profile, random.Random(f"{seed}/profile"))
        self.mutation = mutation
        self.trace = trace
        self.now = 0
        self._heap: list[tuple[int, int, Callable[[Any], None], Any]] = []
        self._planned = 0
        self._random = random.Random(f"{seed}/cluster")
        self.steps = self.elections = self.snapshots = self.installs = self.fetched = 0

        self.requests: dict[int, Request] = {}
        """Proposals and reads whose outcome is open, by id."""
        self._last_request = 0
        self.acknowledged = 0
        """The highest index whose result a client has received."""
        self.make_filler: Callable[[], bytes] | None = None
        """Makes a command that the simulator may propose on its own. None if only the test knows valid commands."""

        # What the seed decides once for the whole run. The order of these draws is part of what a seed means.
        draw = self._draw = random.Random(f"{seed}/draw")
        self.settings = draw_settings(profile, draw, config)
        self.raft_config = RaftConfig(**self.settings)
        self.disk_us = profile.disk_us
        self.failing_disks: set[int] = set()
        """Nodes whose next sync fails."""
        self.snapshot_every = profile.snapshot_every
        if self.snapshot_every and profile.vary_config:
            self.snapshot_every = max(5, int(self.snapshot_every * draw.uniform(0.5, 2)))
        # A log may keep its tail, the entries between two snapshots, and those that are applied while a snapshot is
        # being written. On a slow disk the last part is seconds of load.
        self.log_bound = (
            (self.settings["compaction_tail"] + 2 * self.snapshot_every + 40 * int(profile.rate) + 2_000)
            if self.snapshot_every
            else 1 << 60
        )
        self._slow_apply = draw.random() < profile.slow_apply
        self._through_codec = draw.random() < profile.codec
        self.bound = draw.random() < 0.8
        """Whether the first configuration names the incarnation of each member."""
        self._evictions = random.Random(f"{seed}/evictions")
        self._eviction_share = self._evictions.choice([0.0, 0.7, 1.0])
        self.faults_active = False
        """Whether faults may begin now."""

        self.nodes: dict[int, SimNode] = {}
        self.checkers = (RollbackCheckers if profile.rollback else Checkers)(self.nodes, self.settings, self.log_bound)
        self.network = Network(f"{seed}/network", self.after, self._deliver)
        self.calm_weather()
        for id in range(1, nodes + 1):
            self.nodes[id] = self.make_node(id)
        self.first_members = {id: node.incarnation if self.bound else 0 for id, node in self.nodes.items()}

    # -- the event queue

    def at(self, true: int, handle: Callable[[Any], None], what: Any) -> None:
        """Call ``handle(what)`` at a true time."""
        self._planned = planned = self._planned + 1
        heapq.heappush(self._heap, (true, planned, handle, what))

    def after(self, delay: int, handle: Callable[[Any], None], what: Any) -> None:
        """Call ``handle(what)`` after ``delay`` microseconds."""
        self._planned = planned = self._planned + 1
        heapq.heappush(self._heap, (self.now + delay, planned, handle, what))

    def run_until(self, time_us: int) -> None:
        """Let everything happen that is planned up to a true time."""
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= time_us:
            self.now, _, handle, argument = pop(heap)
            handle(argument)
            if len(heap) > PLANNED_EVENTS_MAX:
                raise Violation("bounded traffic", f"more than {PLANNED_EVENTS_MAX:,} messages and timers are pending")
        self.now = time_us

    # -- nodes

    def make_node(self, id: int) -> SimNode:
        """Return a node with an empty disk and a clock of its own. It is not started."""
        drift = self.profile.clock_drift
        rate = 1.0 + self._random.uniform(-drift, drift) if drift else 1.0
        clock = Clock(local=self._random.randrange(SECOND, 1000 * SECOND), true=self.now, rate=rate)
        return SimNode(self, id, self._random.getrandbits(62) | 1, clock)

    def start_node(self, node: SimNode) -> None:
        """Start a node on its disk, unless it runs."""
        if not node.up:
            was_there_at_first = node.id <= self.size and not node.fresh
            node.start(self.first_members if was_there_at_first else ())

    def guess_leader(self) -> int:
        """Return the node that leads in the newest term, or 0. Real nodes cannot know this; it is only a view."""
        best, best_term = 0, -1
        for node in self.nodes.values():
            if node.role == "leader" and node.term > best_term and node.raft is not None:
                best, best_term = node.id, node.term
        return best

    def died(self, node: SimNode, *, was_leader: bool) -> None:
        """Close the connections of a process that has ended.

        Its clients do not learn the results of their requests. Its followers may take the closed connection as a hint
        that the leader is gone.
        """
        for request in [request for request in self.requests.values() if request.node == node.id]:
            del self.requests[request.id]
            self.after(1_000, _report_unknown, request)
        if not was_leader or self._random.random() < 0.2:
            return
        for other in self.nodes.values():
            if other.raft is not None and other.leader == node.id and self.network.is_open(node.id, other.id):
                self.after(100 + int(self._random.random() * 1_500), self.hint, other)

    def hint(self, node: SimNode) -> None:
        """Tell a node that the connection of its leader was closed."""
        node.feed(lambda now: LeaderConnectionClosed(now=now))

    def apply_delay(self) -> int:
        """Draw how long a state machine takes for one batch, in microseconds."""
        return int(self._random.random() * 5_000) if self._slow_apply else 0

    def evicts(self) -> bool:
        """Draw whether a process keeps only a tail of its log in memory, and takes turns for its snapshots."""
        return self._evictions.random() < self._eviction_share

    def install_fails(self) -> bool:
        """Draw whether a received snapshot cannot be installed."""
        chance = self.profile.install_error
        return self.faults_active and chance > 0 and self._random.random() < chance

    # -- messages

    def calm_weather(self) -> None:
        """Give the network the latency and the losses that are usual in this profile."""
        profile = self.profile
        self.network.set(
            latency_us=profile.latency_us,
            loss=profile.loss,
            duplicate=profile.duplicate,
            late=profile.late,
            late_us=profile.late_us,
        )

    def send(self, node: SimNode, message: Any) -> None:
        """Send a message of a node to its receiver."""
        receiver = message.receiver
        if self._through_codec:
            message = decode(encode(message))
        arrives = self.network.send(node.id, receiver, message)
        if not arrives and message.type == "InstallSnapshot" and self._random.random() < 0.3:
            index = message.snapshot_index
            node.feed(lambda now: SnapshotFailed(index, peer=receiver, now=now))

    def _deliver(self, message: Any) -> None:
        node = self.nodes.get(message.receiver)
        if node is not None and node.raft is not None:
            node.receive(message)
        elif self._random.random() < 0.3:
            sender = self.nodes.get(message.sender)
            if sender is not None:
                sender.unreachable(message.receiver)

    # -- proposals and reads

    def next_request(self) -> int:
        """Return a new id for a proposal or a read."""
        self._last_request += 1
        return self._last_request

    def propose_request(self, node: SimNode, request: Request, command: bytes) -> None:
        """Propose a command at a node, and report its outcome to the request."""
        self.requests[request.id] = request
        id = request.id
        node.feed(lambda now: Propose(command, id=id, now=now))

    def flood(self, count: int) -> bool:
        """Propose many commands at once at a node that believes it is the leader.

        If it is not the leader any more, its log gets a long tail that others replace later.
        """
        leaders = [node for node in self.nodes.values() if node.role == "leader" and node.raft is not None]
        make_filler = self.make_filler
        if not leaders or make_filler is None:
            return False
        node = self._random.choice(leaders)
        if self._random.random() < 0.5:
            commands = [make_filler() for _ in range(count)]
            id = self.next_request()
            node.feed(lambda now: Propose(commands, id=id, now=now))
            return True
        for _ in range(count):
            self.propose_request(node, UnwatchedRequest(self.next_request(), node.id), make_filler())
        return True

    def proposal_answered(self, node: SimNode, answer: Any) -> None:
        """Take a core's answer to a proposal: refused, or accepted at an index that is applied later."""
        request = self.requests.get(answer.id)
        if request is None or answer.status == "forwarded":
            return
        if answer.status != "accepted":
            del self.requests[answer.id]
            request.on_refused(answer.status)
        elif answer.index > node.applied:
            node.pending.setdefault(answer.index, []).append((answer.term, request))
        else:
            known = node.results.get(answer.index)
            if known is None:
                self.proposal_unknown(request)
            else:
                self.proposal_applied(request, answer.index, known[0] == answer.term, known[1])

    def proposal_applied(self, request: Request, index: int, same: bool, result: Any) -> None:
        """Report that the index of an accepted proposal was applied.

        ``same`` says whether the proposed entry is still there. A new leader may have replaced it by another one.
        """
        self.requests.pop(request.id, None)
        if same:
            self.acknowledged = max(self.acknowledged, index)
            request.on_done(result)
        else:
            request.on_refused("overwritten")

    def proposal_unknown(self, request: Request) -> None:
        """Report that the outcome is lost: a snapshot covers the index, or its result was forgotten."""
        self.requests.pop(request.id, None)
        request.on_unknown()

    def read_answered(self, node: SimNode, read: Any) -> None:
        """Take a core's answer to a read: refused, or safe now. The request gets the state machine to read from."""
        request = self.requests.pop(read.id, None)
        if request is None:
            return
        if read.status != "accepted" or read.index == 0:
            request.on_refused(read.status)
            return
        self.checkers.served_read(node, read.index, request.floor)
        request.on_done(node.machine)


def _report_unknown(request: Request) -> None:
    request.on_unknown()
