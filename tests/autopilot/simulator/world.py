"""The machines of one deployment, what can be done to them, and what a settled cluster looks like."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import replace
from random import Random

from autopilot.simulator.clock import Clock, Script
from autopilot.simulator.laws import History, Laws, require
from autopilot.simulator.machines import Disk, Machine, Network
from autopilot.simulator.oracle import misplaced
from autopilot.simulator.process import Process
from autopilot.simulator.replica import Replica, RosterWrite
from quorate import raft
from quorate.limits import MEMBERS_MAX
from quorate.node.autopilot.pilot import hold_seconds, new_record
from quorate.node.autopilot.settings import Settings

WATCH_SECONDS = 0.2
"""How often a host looks for news from Raft."""
STOP_SECONDS = 10.0


class World:
    def __init__(self, seed: int, *, skips: bool = True) -> None:
        self.random = Random(seed)
        self.clock = Clock(skips=skips)
        self.network = Network(self.random)
        self.laws = Laws(self.clock, self.network)
        self.trace: list[str] = []
        self.commands: dict[bytes, RosterWrite | None] = {}
        self.power_failure_rate = 0.0
        # The settings of new machines.
        self.sizes: tuple[int, ...] = (3,)
        self.replace_after = 60.0
        self.cluster_setting = ""
        self.zones = 0
        self.memory_rate = self.non_voter_rate = 0.0
        """The model keeps the log of a node without a disk too. A script that needs its loss discards the machine."""
        self._names = (f"n{number}" for number in itertools.count(1))
        self.clock.on_wake = self._wake
        self._watch()

    def _watch(self) -> None:
        for process in self.processes:
            process.watch()
        self.clock.after_raft(WATCH_SECONDS, self._watch)

    def _wake(self, rest: float) -> None:
        for process in self.processes:
            process.wake(rest)

    def note(self, text: str) -> None:
        self.trace.append(f"{self.clock.now:8.3f} {text}")

    def disturb(self, text: str) -> None:
        """Note a change of the machines or of the network."""
        self.note(text)
        self.clock.stir()
        self.network.version += 1

    # Machines

    @property
    def machines(self) -> list[Machine]:
        return list(self.network.machines.values())

    @property
    def processes(self) -> list[Process]:
        return [machine.process for machine in self.network.machines.values() if machine.process]

    @property
    def replicas(self) -> list[Replica]:
        return [process.replica for process in self.processes if process.replica and process.replica.is_running]

    def add(self, name: str = "", address: str = "") -> Machine:
        """Return a new machine with an empty disk, which does not run yet."""
        name = name or next(self._names)
        settings = Settings(("nodes:7400",), self.random.choice(self.sizes), self.cluster_setting, self.replace_after)
        machine = Machine(name, address or self.network.free_address(), settings, Disk(new_record(name, self.random)))
        machine.settings = replace(
            settings,
            zone=self._zone_of(machine),
            is_durable=not (self.memory_rate and self.random.random() < self.memory_rate),
            voter=not (self.non_voter_rate and self.random.random() < self.non_voter_rate),
        )
        self.network.machines[machine.address] = machine
        return machine

    def add_voter(self, name: str = "", address: str = "") -> Machine:
        """Like `add`, for a machine that accepts a vote."""
        machine = self.add(name, address)
        machine.settings = replace(machine.settings, voter=True)
        return machine

    def _zone_of(self, machine: Machine) -> str:
        return f"z{int(machine.host[1:]) % self.zones}" if self.zones else ""

    def exists(self, machine: Machine) -> bool:
        return self.network.machines.get(machine.address) is machine

    def start(self, machine: Machine, *, is_continued: bool = False) -> None:
        if self.exists(machine) and not machine.process:
            self.disturb(f"{machine} starts with size {machine.settings.size if machine.has_peers else None}")
            machine.process = process = Process(self, machine, is_continued=is_continued)
            if process.replica and process.replica.is_running:
                log = process.replica.view().membership, machine.disk.last_entry[1]
                seconds = hold_seconds(machine.disk.record, *log, is_continued=is_continued)
                process.replica.start(seconds if machine.has_peers else 0.0)
            process.notify()

    def kill(self, machine: Machine, why: str = "crashes", *, is_silent: bool = False) -> None:
        """End a process. If its whole machine fails, the others notice that only by a timeout."""
        if process := machine.process:
            self.disturb(f"{machine} {why}")
            machine.process = None
            if process.replica:
                self.end(process.replica, is_silent=is_silent)

    def end(self, replica: Replica, *, is_silent: bool = False) -> None:
        replica.is_running = False
        self.clock.after_raft(1.0 if is_silent else 2 * self.network.latency, self._close, replica)

    def _close(self, ended: Replica) -> None:
        for replica in self.replicas:
            replica.disconnect(ended)

    def stop(self, *machines: Machine) -> Script:
        """Stop nodes in order, at the same time."""
        processes = [machine.process for machine in machines if machine.process]
        for process in processes:
            self.disturb(f"{process.machine} is told to stop")
            process.leave()
            if not process.has_peers:
                self.kill(process.machine, "stops")
        yield from self.expect(
            "stop", STOP_SECONDS, lambda: ", ".join(f"{p.machine} runs" for p in processes if p.is_running)
        )

    def discard(self, machine: Machine) -> None:
        if self.exists(machine):
            self.kill(machine, is_silent=self.random.random() < 0.3)
            self.disturb(f"{machine} is gone")
            del self.network.machines[machine.address]

    def bring_back(self, machine: Machine) -> None:
        """Give a discarded machine an address again."""
        if not self.exists(machine):
            machine.address = self.network.free_address()
            machine.settings = replace(machine.settings, zone=self._zone_of(machine))
            self.network.machines[machine.address] = machine

    # The cluster

    @property
    def leader(self) -> Replica | None:
        leaders = [replica for replica in self.replicas if replica.core.leader == replica.id]
        return max(leaders, key=lambda replica: replica.core.term, default=None)

    @property
    def history(self) -> History:
        """That of the leader's cluster."""
        assert self.leader
        return self.laws.histories[self.leader.cluster]

    def new_command(self, write: RosterWrite | None = None) -> bytes:
        command = b"command %d" % len(self.commands)
        self.commands[command] = write
        return command

    def write(self) -> None:
        """Send a client's write to some node. It counts as acknowledged as soon as any node applies it."""
        if replicas := self.replicas:
            self.random.choice(replicas).submit(raft.Propose, self.new_command())

    def wait(self, seconds: float, complaint: Callable[[], str]) -> Script:
        """Wait until there is no complaint, but no longer than this."""
        since = self.clock.now
        while complaint() and (waited := self.clock.now - since) < seconds - 1e-6:
            yield min(max(0.05, waited / 5), seconds - waited)

    def expect(self, law: str, seconds: float, complaint: Callable[[], str]) -> Script:
        yield from self.wait(seconds, complaint)
        require(not complaint(), law, f"after {seconds:.0f} s, {complaint()}")

    def unsettled(self) -> str:
        """Return how the cluster differs from the one that these machines should end up as, or nothing."""
        leader = self.leader
        if leader is None or not leader.is_settled or leader.roster is None:
            return "there is no leader whose policy has begun"
        members = {member.id: member for member in leader.view().membership.members}
        inside = [machine for machine in self.machines if machine.id in members]
        names = {machine.name for machine in inside}
        for machine in self.machines:
            process = machine.process
            if process is None or not (machine.disk.record.cluster == leader.cluster or machine.disk.record.is_removed):
                return f"{machine} does not run in the cluster"
            if machine.id in members:
                if (
                    not process.is_ready
                    or process.rivals
                    or process.duplicates
                    or members[machine.id].address != machine.address
                ):
                    return f"{machine} is not ready at its recorded address: {process.pilot.card.waits_for}"
            elif process.is_ready or not process.pilot.card.waits_for:
                return f"{machine} is not a member, but does not say so"
            elif not (machine.id in self.laws.removals or machine.name in names or len(inside) == MEMBERS_MAX):
                return f"{machine} is not a member: {process.pilot.card.waits_for}"
        if sum(member.name in names for member in members.values()) > len(names):
            return "two members have the same name"
        sizes = dict(leader.roster.sizes)
        if sizes.keys() != members.keys() or any(sizes[machine.id] != machine.settings.size for machine in inside):
            return "the roster is out of date"
        if any(traits.id not in members for traits in leader.roster.traits):
            return "the roster still describes a former member"
        if leader.machine.process and leader.machine.process.pilot.card.troubles:
            return "the leader still finds a voter unhealthy"
        if leader.roster.stopped:
            return "the roster has a stopped member"
        if leader.roster.silences or leader.roster.trouble_times:
            return "the roster still counts a voter's silence or trouble"
        size = max(machine.settings.size for machine in inside)
        if max(sizes.values()) > size:
            return "a member that is gone still raises the size"
        voters = [machine for machine in inside if machine.id in leader.configuration.incoming]
        if len(voters) < len(leader.configuration.incoming):
            return "a voter does not run"
        return misplaced(voters, inside, size)
