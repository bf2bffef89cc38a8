"""What clients do during a torture run: one workload a file, all with the interface of :class:`base.Workload`."""

from quorate.testing.torture.workloads.bank import Bank, PipelinedBank
from quorate.testing.torture.workloads.base import Problem, Settings, User, Workload
from quorate.testing.torture.workloads.calls import AppWorkload
from quorate.testing.torture.workloads.components import Components
from quorate.testing.torture.workloads.counters import Counters
from quorate.testing.torture.workloads.elections import Elections
from quorate.testing.torture.workloads.erasure import Erasure
from quorate.testing.torture.workloads.inserts import Inserts
from quorate.testing.torture.workloads.locks import Locks
from quorate.testing.torture.workloads.pressure import Pressure
from quorate.testing.torture.workloads.queues import Queues
from quorate.testing.torture.workloads.registers import Registers
from quorate.testing.torture.workloads.reminders import Reminders
from quorate.testing.torture.workloads.replicated import Replicated

__all__ = ["NEED_WORKERS", "WORKLOADS", "Problem", "Settings", "User", "Workload"]

WORKLOADS: dict[str, type[Workload]] = {
    workload.name: workload
    for workload in (
        Registers, Counters, Inserts, Locks, Elections, Queues, Components, Reminders, Bank, PipelinedBank, Pressure,
        Erasure, Replicated,
    )
}  # fmt: skip
NEED_WORKERS = frozenset(name for name, workload in WORKLOADS.items() if issubclass(workload, AppWorkload))
