"""One run of a node: the `Host` of a real pilot."""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from autopilot.simulator.clock import Script
from autopilot.simulator.machines import Disk, Machine
from autopilot.simulator.replica import Replica, RosterWrite
from quorate import raft
from quorate.node.autopilot import bootstrap
from quorate.node.autopilot.documents import Card, Founder, Message, Record
from quorate.node.autopilot.host import View
from quorate.node.autopilot.pilot import HOLD_SECONDS, Phase, Pilot
from quorate.node.autopilot.situation import Decision
from quorate.node.cluster.membership import Membership

if TYPE_CHECKING:
    from autopilot.simulator.world import World

ASK_SECONDS = 1.0
DECISION_SECONDS = 2.0
EMPTY_VIEW = View(0, 0, (0, 0), "joining", Membership(0, None, 0, False, ()), False, None)


class PowerFailure(Exception):
    """Ends a step of a pilot just before or after it writes its record."""


class Process:
    def __init__(self, world: World, machine: Machine, *, is_continued: bool = False) -> None:
        self.world, self.clock, self.network, self.machine = world, world.clock, world.network, machine
        boot_id = machine.host if self.network.has_containers else ""
        self.settings = replace(machine.settings, is_continued=is_continued, boot_id=boot_id)
        self.has_peers = machine.has_peers
        self.pilot = Pilot(self.settings, machine.disk.record, self, world.random, self.clock.now)
        self.replica = Replica(world, machine) if machine.disk.record.cluster else None
        self.started_at, self.leaving_since = self.clock.now, math.inf
        self.peers: list[str] = []
        self.answered_by: dict[str, int] = {}
        """The id in the last answer from each address, or 0."""
        self.answered_at: dict[str, float] = {}
        """When the last card from each address was read there."""
        self.reached_at = math.inf
        """When a node with data first called this one while it was empty."""
        self.learned_at = math.inf
        """When this node first read that its cluster was recovered."""
        self.rivals: Sequence[str] = ()
        self.duplicates = 0
        self._card: Card | None = None
        self._step_at, self._pause = math.inf, 0.0
        self._is_deciding = False
        self._seen: object = None

    @property
    def is_running(self) -> bool:
        return self.machine.process is self

    @property
    def is_ready(self) -> bool:
        has_leader = self.replica is not None and self.replica.leader != 0
        return has_leader and (self.pilot.phase is Phase.READY or not self.has_peers)

    def leave(self) -> None:
        self.leaving_since = min(self.leaving_since, self.clock.now)
        self.world.laws.leavers.add(self.machine.id)
        self.pilot.leave(self.clock.now)
        self.notify()

    def hear(self, message: Message) -> Card | None:
        """Take a message, and return the card."""
        if self.replica and not self.has_peers:
            machine, replica = self.machine, self.replica
            card = Card(machine.id, machine.name, machine.address, cluster=replica.cluster)
            return card._replace(has_data=bool(machine.disk.entries), leader=replica.leader)
        self.pilot.hear(message, self.clock.now)
        self.notify()
        return self._card

    # When the pilot runs

    def notify(self) -> None:
        self._step_in(2 * self.network.latency)

    def watch(self) -> None:
        """Look for news from Raft."""
        if replica := self.replica:
            self.world.laws.goes_on(self)
            replica.connect()
            seen = replica.leader, replica.standing, replica.configuration, replica.is_settled, replica.roster
            if seen != self._seen:
                self._seen = seen
                self.clock.stir()
                self.notify()

    def wake(self, rest: float) -> None:
        if self.replica:
            self.replica.wake(rest)
        if self._step_at > self.clock.now + self._pause:
            self._step_in(self.world.random.uniform(0, self._pause))

    def _step_in(self, seconds: float) -> None:
        if self.has_peers and self.clock.now + seconds < self._step_at:
            self._step_at = self.clock.now + seconds
            self.clock.after(seconds, self._step, self._step_at)

    def _step(self, due: float) -> None:
        if due != self._step_at or not self.is_running:
            return
        self._step_at, phase = math.inf, self.pilot.phase
        if self._is_deciding:
            return
        try:
            self._pause = self.pilot.step(self.replica.view() if self.replica else EMPTY_VIEW, self.clock.now)
        except PowerFailure:
            self.world.kill(self.machine, "loses power at a write of its record")
            self.clock.after(self.world.random.uniform(0, 3), self.world.start, self.machine)
        if not self.is_running:
            return
        if self.pilot.phase is Phase.ENDED:
            self.world.kill(self.machine, "has stopped in order")
            return
        if self.pilot.phase is Phase.READY and phase is not Phase.READY:
            self.log(0, "is ready")
            self.world.laws.became_ready(self)
        rest = self.clock.pilot_rest() if self._pause and phase is not Phase.LEAVING else 0.0
        self._step_in(max(self._pause, rest) + 0.001)

    # The interface `Host`

    def resolve(self) -> None:
        self.clock.after(self.network.delay(), self._resolved, self.network.look_up(self.machine))

    def _resolved(self, peers: list[str]) -> None:
        self.peers = peers
        # A node finds its own address by the route to another one.
        own_address = self.machine.address if peers or self.pilot.discovery.stored else ""
        self.pilot.discovery.resolved(peers, () if peers else self.settings.peers, own_address, self.clock.now)
        self.notify()

    def ask(self, address: str, knock: Message) -> None:
        self.clock.after(self.network.delay(), self._read_card, address, knock, bool(self.machine.disk.entries))

    def _read_card(self, address: str, knock: Message, has_data: bool) -> None:
        if other := self.network.reach(self.machine, address):
            self.answered_at[address] = self.clock.now
            if has_data and not other.machine.disk.record.cluster:
                other.reached_at = min(other.reached_at, self.clock.now)
            self.clock.after(self.network.delay(), self._answered, address, other.hear(knock))
            return
        machine = self.network.machines.get(address)
        is_refused = machine is not None and machine.process is None
        self.clock.after(self.network.delay() if is_refused else ASK_SECONDS, self._answered, address, None)

    def _answered(self, address: str, card: Card | None) -> None:
        self.answered_by[address] = card.id if card else 0
        is_recovery = card and self.machine.disk.record.cluster in card.predecessors
        if is_recovery and card.cluster not in self.world.laws.staging:
            self.learned_at = min(self.learned_at, self.clock.now)
        self.pilot.discovery.answered(address, card, "" if card else "no answer", self.clock.now)
        self.notify()

    def save(self, record: Record) -> None:
        self.clock.stir()
        self._risk_power_failure()
        self.world.laws.saved(self, record)
        self.machine.disk.record = record
        if not self.replica:
            self.machine.disk.founders = bootstrap.first_voters(record)
        self._risk_power_failure()

    def inode(self) -> int:
        return 0  # a copy of a disk looks like the original

    def _risk_power_failure(self) -> None:
        if self.world.random.random() < self.world.power_failure_rate:
            raise PowerFailure

    def show(self, card: Card, *, serves_clients: bool) -> None:
        self.world.laws.shown(self, card)
        self._card = card

    def enter(self, record: Record) -> None:
        self.save(record._replace(has_log=True))
        self.replica = Replica(self.world, self.machine)
        self.replica.start()

    def restart(self, record: Record) -> None:
        machine, plain = self.machine, record._replace(abandons="", recovers=False, has_log=True)
        if record.recovers:
            disk = recovered_disk(self.world, machine, plain)
        else:
            disk = Disk(plain, bootstrap.first_voters(record))
            self.world.laws.abandoned(self, record)
        self.world.kill(machine, "restarts itself")
        machine.disk = disk
        self.clock.after(0.1, self.world.start, machine)

    def hold_votes(self) -> None:
        assert self.replica
        self.replica.hold_votes(HOLD_SECONDS)

    def allow_votes(self) -> None:
        assert self.replica
        self.replica.allow_votes()

    def withdraw(self) -> None:
        assert self.replica
        self.world.laws.withdrew(self)
        self.world.disturb(f"{self.machine} withdraws")
        self.world.end(self.replica)

    def hint(self, places: Mapping[int, tuple[str, str]]) -> None:
        assert self.replica
        self.replica.hint(places)

    def carry_out(self, decision: Decision, view: View) -> None:
        assert self.replica
        self.world.laws.decided(self.replica, decision)
        self._is_deciding = True
        self.clock.spawn(self._decide(self.replica, decision, view))

    def _decide(self, replica: Replica, decision: Decision, view: View) -> Script:
        has_succeeded = yield from self._attempt(replica, decision, view)
        self.log(0, f"{'' if has_succeeded else 'FAILED: '}{decision.reason or 'writes the roster'}")
        self._is_deciding = False
        self.notify()

    def _attempt(self, replica: Replica, decision: Decision, view: View) -> Generator[float, None, bool]:
        revision = replica.roster_revision
        yield self.network.delay()
        if decision.roster and self.is_running:
            command = self.world.new_command(RosterWrite(revision, decision.roster))
            if replica.submit(raft.Propose, command):
                yield from self._wait(lambda: command in replica.results)
            if not replica.results.get(command):
                return False
        if not (decision.changes or decision.transfer_to):
            return True
        if not self.is_running or replica.leader != replica.id or replica.configuration.index != view.membership.index:
            return False
        if decision.transfer_to:
            replica.submit(raft.TransferLeadership, decision.transfer_to)
            yield from self._wait(lambda: replica.leader != 0 and not replica.core.state().transfer_target)
            return replica.leader == decision.transfer_to
        if not replica.change(decision.changes):
            return False
        yield from self._wait(lambda: replica.is_settled)
        return replica.is_settled

    def _wait(self, condition: Callable[[], bool]) -> Script:
        since = self.clock.now
        while self.is_running and not condition() and self.clock.now - since < DECISION_SECONDS:
            yield max(self.network.latency, (self.clock.now - since) / 10)

    def report_rivals(self, addresses: Sequence[str]) -> None:
        self.rivals = addresses

    def report_duplicates(self, count: int, report: str) -> None:
        self.world.laws.reported_duplicates(self, count)
        self.duplicates = count

    def log(self, level: int, text: str) -> None:
        self.world.note(f"{self.machine} {text}")


def recovered_disk(world: World, machine: Machine, record: Record) -> Disk:
    """Return what `quorate recover` makes of a machine's disk."""
    cluster, predecessors = world.random.randbytes(16).hex(), (*record.predecessors, record.cluster)
    record = record._replace(cluster=cluster, predecessors=predecessors, accepted=None)
    disk = Disk(record, (Founder(record.id, record.name, machine.address),))
    commands = [entry.data for entry in machine.disk.entries if entry.kind == raft.COMMAND]
    disk.entries = [raft.Entry(index, 1, raft.COMMAND, data) for index, data in enumerate(commands, 1)]
    disk.hard_state = raft.HardState(term=1)
    world.laws.recovered(machine, disk)
    return disk
