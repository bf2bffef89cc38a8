"""``SimCluster``: a simulated cluster as a test uses it.

The simulation itself is in :mod:`quorate.testing.simulation.world`. This file adds its clients and faults, and what a
test does: run, break and heal the cluster, propose commands, and check the outcome.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Concatenate, Final, cast, final

from quorate.errors import InvalidArgument
from quorate.raft import COMMAND, TransferLeadership
from quorate.replicated.classes import machine_of
from quorate.replicated.machine import commands_of
from quorate.testing.history import History
from quorate.testing.linearizability import check
from quorate.testing.simulation.clients import Clients
from quorate.testing.simulation.failure import SimulationFailed, Violation
from quorate.testing.simulation.faults import Faults
from quorate.testing.simulation.membership import MembershipOperator
from quorate.testing.simulation.node import SimNode
from quorate.testing.simulation.profiles import Profile
from quorate.testing.simulation.requests import Request, UnwatchedRequest
from quorate.testing.simulation.reunions import Reunion
from quorate.testing.simulation.rollbacks import RollbackCheckers
from quorate.testing.simulation.state_machine import WRITE, Registers
from quorate.testing.simulation.transcript import format_seconds
from quorate.testing.simulation.typed_machine import Raised, SimulatedObject, effect_of_snapshots
from quorate.testing.simulation.world import SECOND, World

__all__ = ["SimCluster"]


HEAL_SECONDS: Final = 30.0
"""Simulated seconds within which a healed cluster must have a leader, commit a write, and agree."""
SETTLE_SECONDS: Final = 5.0
"""Simulated seconds between two looks at a cluster that has lost something. An early report is not its last word."""
FILLER_SESSION: Final = 0xFFFFFFFF
FILLER_REGISTER: Final = 0xFFFF
"""A session and a register that the simulated clients do not use, for commands that only fill the log."""


class _AwaitedProposal(Request):
    """The proposal of :meth:`SimCluster.propose`."""

    __slots__ = ("outcome", "result")

    def __init__(self, id: int, node: int) -> None:
        super().__init__(id, node)
        self.outcome = ""
        self.result: Any = None

    def on_done(self, result: Any) -> None:
        self.outcome, self.result = "done", result

    def on_refused(self, status: str) -> None:
        self.outcome = status or "refused"

    def on_unknown(self) -> None:
        self.outcome = "unknown"


@final
class SimCluster(World):
    """A simulated cluster.

    Args:
        machine: makes one state machine; called at each start of a node. The default, :class:`Registers`, comes with
            simulated clients whose history is checked for linearizability. A class with :func:`quorate.command`
            methods works too.
        nodes: how many voters there are at first.
        seed: decides everything that is random.
        profile: a :class:`Profile` or the name of one; ``mixed`` draws one by the seed.
        config: settings of :class:`quorate.raft.RaftConfig` that the seed must not choose.
        mutation: a known bug to put back (debug builds only).
        trace: how many steps of each node a transcript holds.

    >>> cluster = SimCluster(nodes=3, seed=1, profile="calm")
    >>> cluster.run(2).heal().check()
    >>> cluster.leader() in {1, 2, 3}
    True
    """

    def __init__(
        self,
        machine: Callable[[], Any] = Registers,
        *,
        nodes: int = 3,
        seed: int,
        profile: str | Profile = "mixed",
        config: Mapping[str, Any] | None = None,
        mutation: str | None = None,
        trace: int = 40,
    ) -> None:
        if not 1 <= nodes <= 15:
            raise InvalidArgument(f"invalid nodes={nodes!r}: expected 1 to 15 voters")
        self._codec = machine_of(machine) if commands_of(machine) else None
        if self._codec is not None:
            machine = functools.partial(SimulatedObject, machine)
        super().__init__(
            machine, nodes=nodes, seed=seed, profile=profile, config=config or {}, mutation=mutation, trace=trace
        )
        self.replay = ""
        """The command that repeats this run, if it is not `quorate sim`."""
        self._seconds_run = 0.0
        self._loads: list[tuple[Callable[[random.Random], bytes], float, random.Random]] = []
        self.membership = MembershipOperator(self)
        self.faults = Faults(self, self.membership, self.profile, self._draw)
        self.history = History()
        self.clients: Clients | None = None
        self._reunion: Reunion | None = None
        for node in self.nodes.values():
            node.start(self.first_members)
        if machine is Registers:
            self.make_filler = self._fill_register
            self.clients = Clients(
                self,
                self.history,
                count=self.profile.clients,
                rate=self.profile.rate,
                keys=self.profile.keys,
                reads=self.profile.reads,
                padding=self.profile.padding,
            )
        self.after(SECOND, self._sample, None)

    def __repr__(self) -> str:
        roles = ", ".join(
            f"{node.id}: {node.role if node.up else 'down'}"
            for node in sorted(self.nodes.values(), key=lambda node: node.id)
        )
        return f"<SimCluster seed {self.seed}, {self.profile.name}, at {format_seconds(self.now)} s, {roles}>"

    # -- run, heal, check

    def run(self, seconds: float) -> SimCluster:
        """Let faults and load happen for this many simulated seconds. Raises :class:`SimulationFailed`."""
        self._seconds_run += seconds
        self.faults.begin()
        if self.clients is not None:
            self.clients.begin()
        self._advance(seconds)
        self.faults.end()
        return self

    def quiet(self, seconds: float) -> SimCluster:
        """Let time pass without new faults. Faults that the test made stay."""
        self._advance(seconds)
        return self

    def heal(self, within: float = HEAL_SECONDS) -> SimCluster:
        """End all faults, start all nodes, and wait until the cluster has a leader and all nodes agree."""
        self._guarded(self._end_all_faults)
        deadline = self.now + int(within * SECOND)
        committed_before = len(self.checkers.committed) if self._checkers_after_loss() is None else 0
        missing = "there is no leader"
        while self.now < deadline:
            self._advance(0.05)
            if (checkers := self._checkers_after_loss()) is None:
                missing = self._missing_recovery(committed_before)
            else:
                self._advance(SETTLE_SECONDS)
                missing = checkers.unsettled(node for node in self.nodes.values() if node.up)
            if not missing:
                return self
        raise self._failure("liveness", f"not recovered {within} simulated seconds after healing: {missing}")

    def check(self) -> None:
        """Check the final state: equal state machines, no acknowledged command lost, a linearizable history."""
        if self._checkers_after_loss() is not None:
            return  # heal() has checked the laws that remain
        applied = self.checkers.applied
        replayed = self.machine()
        for index in sorted(applied):
            _, kind, data = applied[index]
            if kind == COMMAND:
                replayed.apply(index, data)
        if self.clients is None and self._codec is None:
            return
        expected = replayed.snapshot()
        last = max(applied, default=0)
        for node in self.nodes.values():
            if node.up and node.applied == last and self._differ(node.machine.snapshot(), expected):
                raise self._failure(
                    "state machine safety", f"the state of node {node.id} differs from what its log produces"
                )
        if self._codec is not None:
            commands = [data for _, (_, kind, data) in sorted(applied.items()) if kind == COMMAND]
            if effect := effect_of_snapshots(type(self._codec.state), commands):
                raise self._failure("state machine safety", effect)
        verdict = check(self.history if self._reunion is None else self._reunion.list_operations(applied))
        if verdict.linearizable is False:
            raise self._failure("linearizability", verdict.explain())

    def _differ(self, ours: bytes, theirs: bytes) -> bool:
        return ours != theirs and (self._codec is None or bool(self._codec.compare(ours, theirs).differing))

    # -- commands

    def command[**P](
        self, method: Callable[Concatenate[Any, P], Any], /, *arguments: P.args, **named: P.kwargs
    ) -> bytes:
        """Encode a call of a :func:`quorate.command` method, for :meth:`load`."""
        if self._codec is None:
            raise InvalidArgument("the simulated class has no method with @quorate.command; use propose(bytes)")
        return self._codec.encode(method, arguments, named)[0]

    def call[**P, R](self, method: Callable[Concatenate[Any, P], R], /, *arguments: P.args, **named: P.kwargs) -> R:
        """Like :meth:`propose`, for a :func:`quorate.command` method. Raises the exception of the command."""
        result = self.propose(self.command(method, *arguments, **named))
        if isinstance(result, Raised):
            raise result.error
        return cast(R, result)

    def load(self, make: Callable[[random.Random], bytes], rate: float = 10.0) -> SimCluster:
        """Propose ``make(random)`` about ``rate`` times a second, at any node, without waiting for results."""
        rng = random.Random(f"{self.seed}/load {len(self._loads)}")
        if not self._loads:
            self.make_filler = lambda: make(rng)
        load = (make, rate, rng)
        self._loads.append(load)
        self.after(int(SECOND / rate), self._propose_load, load)
        return self

    def propose(self, command: bytes, *, within: float = 10.0) -> Any:
        """Propose a command at the leader, wait until it is applied, and return its result.

        Retries if nothing happened. Raises SimulationFailed if the time runs out or the outcome is unknown.
        """
        deadline = self.now + int(within * SECOND)
        while self.now < deadline:
            node = self.nodes.get(self.guess_leader())
            if node is None or not node.up:
                self._advance(0.01)
                continue
            proposal = _AwaitedProposal(self.next_request(), node.id)
            self._guarded(self.propose_request, node, proposal, command)
            while not proposal.outcome and self.now < deadline:
                self._advance(0.001)
            if proposal.outcome == "done":
                return proposal.result
            if proposal.outcome == "unknown":
                raise self._failure(
                    "propose", "the node that received the command crashed; the command may have been applied"
                )
            self._advance(0.01)
        raise self._failure("propose", f"not applied within {within} simulated seconds")

    # -- nodes and network

    def leader(self, within: float = 10.0) -> int:
        """Wait for a leader and return its id."""
        deadline = self.now + int(within * SECOND)
        while self.now < deadline:
            node = self.nodes.get(self.guess_leader())
            if node is not None and node.role == "leader" and not node.paused:
                return node.id
            self._advance(0.01)
        raise self._failure("liveness", f"no leader within {within} simulated seconds")

    def machines(self) -> list[Any]:
        """Return the state machines of the running nodes, as instances of the class that was given."""
        running = [node.machine for node in self.nodes.values() if node.up]
        return [machine.machine.state if isinstance(machine, SimulatedObject) else machine for machine in running]

    def crash(self, id: int) -> None:
        """Kill a node and lose its unsynced writes."""
        self._guarded(self.nodes[id].crash)

    def restart(self, id: int) -> None:
        """Start a crashed node again on its disk."""
        self._guarded(self.start_node, self.nodes[id])

    def pause(self, id: int) -> None:
        """Pause a node."""
        if self.nodes[id].up:
            self.nodes[id].pause()

    def resume(self, id: int) -> None:
        """Let a paused node continue."""
        self._guarded(self.nodes[id].resume)

    def partition(self, *groups: Iterable[int]) -> None:
        """Cut the network between the groups. A node in none of them stays connected to all."""
        sides = [list(group) for group in groups]
        for number, side in enumerate(sides):
            for other in sides[number + 1 :]:
                self.network.cut(side, other)

    def mend(self) -> None:
        """Repair the network."""
        self.network.mend()

    def transfer(self, target: int) -> None:
        """Ask the leader to transfer its leadership to a node."""
        node = self.nodes.get(self.guess_leader())
        if node is not None:
            self._guarded(node.feed, lambda now: TransferLeadership(target, now=now))

    # -- reports

    def transcript(self, limit: int | None = None) -> str:
        """Return the last steps of each node as text, oldest first."""
        lines = [f"seed {self.seed}, profile {self.profile.name}, settings {self.settings}"]
        for node in sorted(self.nodes.values(), key=lambda node: node.id):
            lines += ["", f"node {node.id}, incarnation {node.incarnation}, {'up' if node.up else 'down'}:"]
            lines += node.transcript.lines(limit)
        return "\n".join(lines)

    def stats(self) -> dict[str, Any]:
        """Return counts of what has happened so far."""
        return {
            "seed": self.seed,
            "profile": self.profile.name,
            "simulated_seconds": self.now / SECOND,
            "steps": self.steps,
            "elections": self.elections,
            "committed": len(self.checkers.committed) - 1,
            "operations": 0 if self.clients is None else self.clients.completed,
            "snapshots": self.snapshots,
            "snapshots_installed": self.installs,
            "entries_fetched": self.fetched,
            "changes": self.membership.done,
            "majority_forgot": self._checkers_after_loss() is not None or self._count_reunions() > 0,
            "reunions": self._count_reunions(),
            "outvoted": sum(node.is_outvoted for node in self.nodes.values()),
            "faults": dict(self.faults.counts),
            "network": dict(self.network.counts),
        }

    def replay_command(self) -> str:
        """Return the shell command that repeats this run."""
        if self.replay:
            return self.replay
        mutation = f" --mutation {self.mutation}" if self.mutation else ""
        return (
            f"quorate sim --seeds {self.seed} --nodes {self.size} --seconds {self._seconds_run:g}"
            f" --profile {self.profile.name}{mutation} --transcript"
        )

    # -- how a broken rule ends the run

    def _guarded(self, action: Callable[..., None], *arguments: Any) -> None:
        """Call something that may break a rule, and report the violation with all that repeats the run."""
        try:
            action(*arguments)
        except Violation as violation:
            raise self._failure(violation.rule, violation.detail) from violation

    def _advance(self, seconds: float) -> None:
        self._guarded(self.run_until, self.now + int(seconds * SECOND))

    def _failure(self, rule: str, detail: str) -> SimulationFailed:
        return SimulationFailed(
            rule, detail, seed=self.seed, at=self.now, command=self.replay_command(), transcript=self.transcript()
        )

    # -- recovery

    def _end_all_faults(self) -> None:
        self.faults.end()
        if self.faults.slowness is not None:
            self.faults.slowness.end()
        self.network.mend()
        self.network.set(latency_us=self.profile.latency_us)
        self.failing_disks.clear()
        for node in list(self.nodes.values()):
            node.disk_us = self.profile.disk_us
            node.clock.set_rate(self.now, 1.0)
            if node.paused:
                node.resume()
            elif not node.up:
                self.restart(node.id)
            node.clock_changed()
        self.membership.settle()
        if self.clients is not None:
            self.clients.stop()

    def _checkers_after_loss(self) -> RollbackCheckers | None:
        """Return the checkers if a majority of the disks has forgotten something, so that Raft promises nothing."""
        checkers = self.checkers
        return checkers if isinstance(checkers, RollbackCheckers) and checkers.is_lost else None

    def _count_reunions(self) -> int:
        return self.checkers.reunions if isinstance(self.checkers, RollbackCheckers) else 0

    def _missing_recovery(self, committed_before: int) -> str:
        """Return what the cluster still lacks to count as healed, or an empty text."""
        leader = self.nodes.get(self.guess_leader())
        if leader is None or leader.role != "leader":
            return "there is no leader"
        configuration = leader.configuration
        if configuration.outgoing:
            return f"the configuration is still joint: {configuration}"
        wiped = self.membership.wiped_members(configuration)
        if wiped:
            return f"wiped nodes {wiped} are still members"
        if len(self.checkers.committed) <= committed_before:
            self._commit_an_entry(leader)
            if len(configuration.incoming) > 1 or self.make_filler is not None:
                return "nothing was committed"
        if leader.raft.commit < leader.raft.log.last_index:
            return f"leader {leader.id} has uncommitted entries: {leader.raft.state()}"
        for id in (*configuration.incoming, *configuration.learners):
            node = self.nodes[id]
            if node.applied != leader.applied or node.commit != leader.commit or node.leader != leader.id:
                return (
                    f"node {id} applied {node.applied} and follows {node.leader}, but leader {leader.id} applied "
                    f"{leader.applied}: {leader.raft.state()}"
                )
        return ""

    def _commit_an_entry(self, leader: SimNode) -> None:
        """Propose a filler. If there is none, transfer the leadership, because a new leader appends an entry."""
        if self.make_filler is not None:
            request = UnwatchedRequest(self.next_request(), leader.id)
            self._guarded(self.propose_request, leader, request, self.make_filler())
        elif self.now % SECOND < SECOND // 20:
            others = [id for id in leader.configuration.incoming if id != leader.id]
            if others:
                self.transfer(others[0])

    # -- load

    def _fill_register(self) -> bytes:
        return Registers.command(FILLER_SESSION, self._last_request, WRITE, FILLER_REGISTER, 1)

    def _propose_load(self, load: tuple[Callable[[random.Random], bytes], float, random.Random]) -> None:
        make, rate, rng = load
        running = [node for node in self.nodes.values() if node.up]
        if running and self.faults_active:
            leader = self.nodes.get(self.guess_leader())
            node = leader if leader is not None and leader.up and rng.random() < 0.8 else rng.choice(running)
            self.propose_request(node, UnwatchedRequest(self.next_request(), node.id), make(rng))
        self.after(int(2 * rng.random() * SECOND / rate), self._propose_load, load)

    def _sample(self, _: None) -> None:
        reunions = self._count_reunions()
        self.checkers.sample()
        if self._count_reunions() > reunions and self.clients is not None:
            self._reunion = Reunion(self.history, len(self.checkers.applied))
        self.after(SECOND, self._sample, None)
