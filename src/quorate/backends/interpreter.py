"""Decides what a command on keys writes, from the rows that it needs. These are pure functions.

A backend reads the rows, calls :func:`decide`, and commits the writes on the condition that no row has changed since.
If one has, it starts again. So conditions, branches, increments and results are the same on every service, and the same
as in `store/keys.pxi`.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from quorate.backends.command import Command, Compare, Operation, Part, body_of
from quorate.backends.service import MANY_KEYS, Committed, Found, KeyRow, Write
from quorate.store.views import Result, ResultFlag, Status

__all__ = ["Needs", "Plan", "creates_many_keys", "decide", "deletions", "infer_claim_rows", "needs_of", "rows_to_read"]

INT64_END = 1 << 63
NUMBER_BYTES = 20
RELATIONS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
    "<=": operator.le,
    ">=": operator.ge,
}
CLAIM_KEY = re.compile(rb"\.quorate/app/[^/]+/live/claims/")
ANOTHER_SESSION = -1


@dataclass(frozen=True)
class Needs:
    """The keys and ranges to read before :func:`decide` can be called."""

    keys: tuple[bytes, ...]
    ranges: tuple[Part, ...] = ()


@dataclass(frozen=True)
class _Listed:
    """The result of a range. A write stands for the row that it will create."""

    rows: list[KeyRow | Write]
    more: bool


@dataclass
class Plan:
    """The writes and the result of a command. Nothing is written unless ``status`` is OK."""

    status: Status = Status.OK
    flags: ResultFlag = field(default=ResultFlag(0))
    number: int = 0
    parts: list[tuple[Operation, object]] = field(default_factory=list)  # of a transaction, with their results
    expected: list[KeyRow] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)

    def result(self, done: Committed) -> Result:
        """Return the result of the command after its commit."""
        written = {row.key: row for row in done.rows}

        def resolved(result: object) -> object:
            if isinstance(result, Write):
                return written[result.key]
            if isinstance(result, _Listed):
                return [resolved(row) for row in result.rows], result.more
            return result

        body = b"".join(body_of(operation, resolved(result)) for operation, result in self.parts)
        return Result(self.status, self.flags, done.revision, self.number, body)


def needs_of(command: Command) -> Needs:
    """Return the keys and ranges that a command needs. A single put needs none."""
    if command.part is not None:
        part = command.part
        if command.operation is Operation.PUT:
            return Needs(())
        return Needs((part.key,))
    keys: dict[bytes, None] = {compare.key: None for compare in command.compares}
    ranges = []
    for part in (*command.then, *command.otherwise):
        if part.operation in (Operation.RANGE, Operation.DELETE_RANGE):
            ranges.append(part)
        elif part.operation is not Operation.PUT:
            keys[part.key] = None
    return Needs(tuple(keys), tuple(ranges))


def creates_many_keys(command: Command) -> bool:
    """Return whether a command only puts keys, and its conditions are that many keys are missing."""
    return (
        len(command.compares) >= MANY_KEYS
        and command.fence is None
        and all(compare[1:] == ("version", "==", 0) for compare in command.compares)
        and all(part.operation is Operation.PUT for part in command.then)
    )


def infer_claim_rows(command: Command) -> dict[bytes, KeyRow]:
    """Infer the rows of an app's slot claims from a command's conditions on their epochs, assuming that these hold.

    A claim is never modified, so its epoch is also its ``mod_revision``. A worker overwrites only the claims of other
    workers, so the row belongs to another session.
    """
    if command.fence is not None or command.otherwise:
        return {}
    if any(part.operation not in (Operation.PUT, Operation.DELETE) for part in command.then):
        return {}
    return {
        key: KeyRow(key, b"", epoch, epoch, 1, ANOTHER_SESSION)
        for key, target, relation, epoch in command.compares
        if (target, relation) == ("create_revision", "==")
        and isinstance(epoch, int)
        and epoch
        and CLAIM_KEY.search(key)
    }


def decide(command: Command, rows: Mapping[bytes, KeyRow], ranges: Mapping[Part, Found]) -> Plan:
    """Return the plan for a command. ``rows`` and ``ranges`` have everything from :func:`needs_of`."""
    plan = Plan()
    if command.part is not None:
        return _decide_single(command, command.part, rows, ranges, plan)
    read: dict[bytes, KeyRow] = {}
    for position, compare in enumerate(command.compares, 1):
        row = read[compare.key] = rows[compare.key]
        verdict = holds(compare, row)
        if verdict is None:
            return Plan(Status.NOT_A_NUMBER, number=position, expected=list(read.values()))
        if not verdict:
            # Only this row decides, so the others may change.
            read = {compare.key: row}
            branch = command.otherwise
            break
    else:
        plan.flags |= ResultFlag.SUCCEEDED
        branch = command.then
    for part in branch:
        result = _apply(part, rows, ranges, plan)
        if plan.status is not Status.OK:
            plan.writes.clear()
            plan.parts.clear()
            return plan
        plan.parts.append((part.operation, result))
    plan.number = len(branch)
    plan.expected = list({**{row.key: row for row in plan.expected}, **read}.values())
    return plan


def _decide_single(
    command: Command, part: Part, rows: Mapping[bytes, KeyRow], ranges: Mapping[Part, Found], plan: Plan
) -> Plan:
    if command.operation is Operation.COMPARE_AND_SET:
        row = rows[part.key]
        if row.mod_revision != command.revision:
            plan.status, plan.number = Status.COMPARE_FAILED, row.mod_revision
            return plan
        plan.expected.append(row)
    result = _apply(part, rows, ranges, plan)
    if plan.status is Status.OK and isinstance(result, int):
        plan.number = int(result)
    return plan


def _apply(part: Part, rows: Mapping[bytes, KeyRow], ranges: Mapping[Part, Found], plan: Plan) -> object:
    """Add the writes of one operation to the plan, and return its result."""
    row = rows.get(part.key)
    if part.operation is Operation.PUT:
        plan.writes.append(Write(part.key, part.value, part.owned, row))
        return None
    if part.operation in (Operation.RANGE, Operation.DELETE_RANGE):
        fetched = ranges[part]
        if part.operation is Operation.RANGE:
            plan.expected += fetched.rows
            return _after_writes(part, fetched, plan.writes)
        plan.writes += deletions(part, fetched)
        return len(fetched.rows)
    assert row is not None, "the rows of all operations except puts were read"
    if part.operation is Operation.GET:
        # A get returns the writes of earlier parts.
        written = next((write for write in plan.writes if write.key == part.key), None)
        if written is not None:
            return written
        plan.expected.append(row)
        return row
    plan.expected.append(row)
    if part.operation is Operation.DELETE:
        if row.exists:
            plan.writes.append(Write(part.key, None, before=row))
        return row.exists
    total = _number(row)
    if total is None:
        plan.status = Status.NOT_A_NUMBER
        return None
    total += part.by
    if not -INT64_END <= total < INT64_END:
        plan.status = Status.OVERFLOW
        return None
    plan.writes.append(Write(part.key, b"%d" % total, part.owned, row))
    return total


def rows_to_read(command: Command, part: Part) -> Part:
    """Return a range of a transaction with a limit that leaves enough rows after the transaction's deletions."""
    operations = [other.operation for other in (*command.then, *command.otherwise)]
    if part.operation is not Operation.RANGE or not part.limit:
        return part
    if Operation.DELETE_RANGE in operations:
        return part._replace(limit=0)
    return part._replace(limit=part.limit + operations.count(Operation.DELETE))


def _after_writes(part: Part, fetched: Found, writes: list[Write]) -> _Listed:
    """Return the rows of a range as the earlier operations of its transaction have left them."""
    rows: dict[bytes, KeyRow | Write] = {row.key: row for row in fetched.rows}
    for write in writes:
        if write.value is None:
            rows.pop(write.key, None)
        elif part.key <= write.key and (not part.end or write.key < part.end):
            rows[write.key] = write
    keys = sorted(rows)[: part.limit or None]
    return _Listed([rows[key] for key in keys], fetched.more or len(keys) < len(rows))


def deletions(part: Part, fetched: Found) -> list[Write]:
    """Return the writes that delete the rows of a range."""
    span = (part.key, fetched.rows[-1].key + b"\0" if fetched.more and fetched.rows else part.end)
    return [Write(row.key, None, before=row, span=span) for row in fetched.rows]


def _number(row: KeyRow) -> int | None:
    """Return the 64-bit decimal integer of a row, or None if it has another value. A missing key counts as 0."""
    if not row.exists:
        return 0
    if len(row.value) > NUMBER_BYTES or not row.value.removeprefix(b"-").isdigit():
        return None
    number = int(row.value)
    return number if -INT64_END <= number < INT64_END else None


def holds(compare: Compare, row: KeyRow) -> bool | None:
    """Return whether a condition holds, or None if it needs a number and the value is not one.

    For an absent key all numbers are 0, and it equals no value.
    """
    relation = RELATIONS[compare.relation]
    if compare.target in ("value", "digits") and not row.exists:
        return compare.relation == "!="
    if compare.target not in ("number", "digits"):
        return relation(getattr(row, compare.target), compare.operand)
    if (number := _number(row)) is not None:
        return relation(number, compare.operand)
    return relation(row.value, str(compare.operand).encode()) if compare.target == "digits" else None
