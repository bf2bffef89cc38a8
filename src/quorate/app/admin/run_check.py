"""Replays all open runs of an app against code that is not deployed yet, and groups the results."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final, Literal, TypeAlias, final, get_args

import msgspec

from quorate.app.admin.readers import Reader
from quorate.app.admin.run_reader import AppRuns
from quorate.app.core._core import slot_of
from quorate.app.core.records.tasks import TASK
from quorate.app.model.definition import Definition
from quorate.app.model.resources import resource_names
from quorate.app.state.scan import scan_keys
from quorate.app.state.store import Address
from quorate.app.tasks import view
from quorate.app.tasks.new_rows import start_arguments
from quorate.app.tasks.row import TaskRow
from quorate.app.workflows.operations.checking import BATCH_RUNS, Checker, Verdict, offline_runtime, read_head
from quorate.app.workflows.operations.ignored import find_ignored
from quorate.app.workflows.replay.program import Program
from quorate.errors import InvalidArgument, Unsupported

__all__ = ["CheckReport", "RunCheck", "RunGroup"]

PAGE_KEYS: Final = 256
IDS_MAX: Final = 5
"""How many run ids a group lists as examples."""
IGNORED_GROUPS_MAX: Final = 100
"""The maximum number of groups in a report for stored values that the new code would ignore.

There is one group for each ignored field, so their number has no natural bound.
"""

Outcome: TypeAlias = Literal["becomes_stuck", "stays_stuck", "undeclared", "unchecked", "stuck_but_matches", "ignored"]


class RunGroup(msgspec.Struct):
    """Runs of one workflow with the same finding at the same line. ``reason`` and ``ids`` are only examples."""

    outcome: Outcome
    workflow: str
    line: str
    reason: str
    count: int = 0
    ids: list[str] = []

    def add(self, address: Address) -> None:
        """Count one more run."""
        self.count += 1
        if len(self.ids) < IDS_MAX:
            self.ids.append(address.key.decode())


class CheckReport(msgspec.Struct):
    """The numbers of runs, and groups of the runs that need attention.

    A run is in no group if it is not stuck, matches the code, and would ignore no stored value.
    """

    open: int = 0
    would_be_stuck: int = 0
    unchecked: int = 0
    groups: list[RunGroup] = []
    would_ignore: int = 0
    """How many runs have stored values that the code would ignore."""


@final
class RunCheck:
    """Checks whether the code in ``programs`` can continue the stored runs.

    Another thread may read ``open_runs`` and ``checker`` to show the progress.

    ``definitions`` are the app's components. Their types are used to decode the stored results of calls and children.
    """

    def __init__(self, programs: Sequence[Program], definitions: Mapping[str, Definition] | None = None) -> None:
        self.open_runs = 0
        self.checker: Checker | None = None
        self._programs = {program.name: program for program in programs}
        self._groups: dict[tuple[Outcome, str, str], RunGroup] = {}
        self._definitions = definitions or {}
        self._ignored_value_groups: dict[tuple[str, str], RunGroup] = {}
        self._runs_ignoring_values = 0

    async def run(self, runs: AppRuns) -> CheckReport:
        """Check the runs in the stores of an app."""
        reader = runs.store
        for task in sorted(await runs.tasks.count()):
            async for row in runs.tasks.read_open(task):
                await self._check_task(row, reader)
        for name, declaration in sorted(runs.admin.table.declarations.items()):
            if declaration == TASK:
                continue
            batches = _batches(reader, name, declaration.slots)
            if name in self._programs:
                await self._check_workflow(self._programs[name], reader, batches)
            elif declaration.kind.startswith("sharded"):
                await self._find_undeclared(reader, batches)
        order = get_args(Outcome)
        groups = [*self._groups.values(), *self._ignored_value_groups.values()]
        groups.sort(key=lambda group: (order.index(group.outcome), -group.count))

        def count(*outcomes: Outcome) -> int:
            return sum(group.count for group in groups if group.outcome in outcomes)

        stuck = count("becomes_stuck", "stays_stuck", "undeclared")
        return CheckReport(self.open_runs, stuck, count("unchecked"), groups, self._runs_ignoring_values)

    async def _check_task(self, row: TaskRow, reader: Reader) -> None:
        self.open_runs += 1
        address, program = Address(row.task, 0, row.id.encode()), self._programs.get(row.task)
        if program is None or not program.queued:
            reason = (
                f"the code declares no task {row.task}: keep it until its runs have ended, or, if its function was "
                f"renamed, declare it with name={row.task!r}"
            )
            self._add_to_group(address, "undeclared", "", reason)
            return
        if fault := _find_misfit(program, row):
            outcome: Outcome = "stays_stuck" if row.state == "stuck" else "becomes_stuck"
            self._add_to_group(address, outcome, program.first_line, fault)
        elif row.state == "stuck":
            self._add_to_group(address, "stuck_but_matches", row.line, row.reason)
        reasons = await find_ignored(reader, address, view.journal_of(row), program, self._definitions)
        self._report_ignored_values(address, reasons)

    async def _check_workflow(self, program: Program, reader: Reader, batches: AsyncIterator[list[Address]]) -> None:
        self.checker = Checker(program, offline_runtime(program.extensions), {})
        resources = resource_names(program.cls)
        async for batch in batches:
            for verdict in await self.checker.check(reader, batch):
                self.open_runs += 1
                if (result := _classify(verdict, program.cls, resources)) is not None:
                    self._add_to_group(verdict.address, *result)
                if not verdict.record.is_repairing:
                    reasons = await find_ignored(reader, verdict.address, verdict.journal, program, self._definitions)
                    self._report_ignored_values(verdict.address, reasons)

    async def _find_undeclared(self, reader: Reader, batches: AsyncIterator[list[Address]]) -> None:
        """Find the open runs of a component that the code does not declare as a workflow."""
        async for batch in batches:
            heads = await asyncio.gather(*(read_head(reader, address) for address in batch))
            for address, (head, record) in zip(batch, heads, strict=True):
                if record is None and (head.value or head.generations):
                    return  # only its state shows that a component is not a workflow
                if record is not None and record.ended is None:
                    self.open_runs += 1
                    reason = (
                        f"the code declares no workflow {address.component}: keep it until its runs have ended, or, if "
                        f"its class was renamed, declare it with name={address.component!r}"
                    )
                    self._add_to_group(address, "undeclared", "", reason)

    def _add_to_group(self, address: Address, outcome: Outcome, line: str, reason: str) -> None:
        new = RunGroup(outcome, address.component, line, reason)
        self._groups.setdefault((outcome, address.component, line), new).add(address)

    def _report_ignored_values(self, address: Address, reasons: list[str]) -> None:
        self._runs_ignoring_values += bool(reasons)
        for reason in reasons:
            key = address.component, reason
            if key in self._ignored_value_groups or len(self._ignored_value_groups) < IGNORED_GROUPS_MAX:
                self._ignored_value_groups.setdefault(key, RunGroup("ignored", address.component, "", reason)).add(
                    address
                )


async def _batches(reader: Reader, component: str, slots: int) -> AsyncIterator[list[Address]]:
    async for keys in scan_keys(lambda start, limit: reader.keys(component, start, limit), b"", PAGE_KEYS):
        for start in range(0, len(keys), BATCH_RUNS):
            yield [Address(component, slot_of(key, slots), key) for key in keys[start : start + BATCH_RUNS]]


def _find_misfit(program: Program, row: TaskRow) -> str:
    """Return why a task cannot take the input of a row, or an empty string."""
    try:
        if row.signature is not None:
            program.cls.__quorate__.methods["start"].receive_arguments(start_arguments(row.input), row.signature)
        program.decode(row.input, program.input_type, "the input")
    except (InvalidArgument, Unsupported) as error:
        return str(error)
    return ""


def _classify(verdict: Verdict, workflow: type, resources: set[str]) -> tuple[Outcome, str, str] | None:
    """Return the outcome, the line and the reason of a run, or None if there is nothing to say about it."""
    record, fault = verdict.record, verdict.fault
    if record.is_repairing:
        return "unchecked", "", "a repair is changing the journal: check again in a moment"
    if fault is None:
        return ("stuck_but_matches", record.line, record.reason) if record.status == "stuck" else None
    error = fault.error
    if isinstance(error, AttributeError) and isinstance(error.obj, workflow) and error.name in resources:
        reason = (
            f"the replay reads the resource {error.name}, and this command starts no lifespan: use it only in steps, "
            "or check with quorate.testing.replay(provide=...)"
        )
        return "unchecked", fault.line, reason
    return "stays_stuck" if record.status == "stuck" else "becomes_stuck", fault.line, fault.reason
