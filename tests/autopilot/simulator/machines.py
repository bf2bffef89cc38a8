"""Machines, their disks, and the network and DNS between them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING

from quorate.node.autopilot.documents import Founder, Record
from quorate.node.autopilot.settings import Settings
from quorate.raft import Entry, HardState

if TYPE_CHECKING:
    from autopilot.simulator.process import Process


@dataclass(eq=False)
class Disk:
    record: Record
    founders: tuple[Founder, ...] = ()
    hard_state: HardState | None = None
    entries: list[Entry] = field(default_factory=list)

    @property
    def last_entry(self) -> tuple[int, int]:
        return (self.entries[-1].term, self.entries[-1].index) if self.entries else (0, 0)


@dataclass(eq=False)
class Machine:
    name: str
    address: str
    settings: Settings
    disk: Disk
    has_peers: bool = True
    """Whether it starts with the setting. Otherwise it runs Raft without a pilot."""
    process: Process | None = None
    is_disk_full: bool = False

    @property
    def id(self) -> int:
        return self.disk.record.id

    @property
    def host(self) -> str:
        return self.address.partition(":")[0].partition(".")[0]

    def __repr__(self) -> str:
        return f"{self.name}#{self.id % 1000}@{self.address}"


class Network:
    def __init__(self, random: Random) -> None:
        self.machines: dict[str, Machine] = {}
        """By address."""
        self.cuts: list[tuple[set[Machine], set[Machine]]] = []
        self.blocks: list[tuple[Machine, Machine]] = []
        """The first cannot connect to the second, while the other direction works."""
        self.hosts = 0
        """How many hosts the machines share, or 0 if each has its own."""
        self.has_containers = False
        """Whether machines on one host have different names, as h0.1 and h0.2, in place of different ports."""
        self.laggards: list[Machine] = []
        """They get heartbeats but no entries, as during a large snapshot."""
        self.dns_faults: list[Callable[[Machine, list[str]], list[str]]] = []
        self.latency = random.choice((0.001, 0.005, 0.02))
        self.lists_stopped = random.random() < 0.7
        """Whether DNS has the machines whose node does not run."""
        self.version = 0
        """Grows whenever a failed attempt to connect may be worth repeating."""
        self._random = random

    def delay(self) -> float:
        return self.latency * (0.5 + self._random.random())

    def free_address(self) -> str:
        """Return one of a few addresses, so that they are often used again."""
        count = len(self.machines) + 3
        places = (divmod(number, self.hosts or count) for number in range(count))
        addresses = (f"h{host}.{n}:7400" if self.has_containers else f"h{host}:{7400 + n}" for n, host in places)
        return self._random.choice([address for address in addresses if address not in self.machines])

    def is_cut(self, one: Machine, other: Machine) -> bool:
        """Return whether ``one`` cannot send to ``other``."""
        if not (self.cuts or self.blocks):
            return False
        if (one, other) in self.blocks:
            return True
        return any((one in left and other in right) or (one in right and other in left) for left, right in self.cuts)

    def reach(self, caller: Machine, address: str) -> Process | None:
        machine = self.machines.get(address)
        return None if machine is None or self.is_cut(caller, machine) else machine.process

    def listed(self) -> list[str]:
        return [address for address, machine in self.machines.items() if machine.process or self.lists_stopped]

    def look_up(self, caller: Machine) -> list[str]:
        addresses = self.listed()
        for fault in self.dns_faults:
            addresses = fault(caller, addresses)
        return addresses
