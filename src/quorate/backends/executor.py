"""Runs one command: reads the rows that it needs, decides, and commits. Starts again if a row has changed."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Sequence
from typing import Final, final

from quorate.backends.batch import merge_transactions, result_of_part
from quorate.backends.command import Command, Operation, Part
from quorate.backends.interpreter import creates_many_keys, decide, deletions, infer_claim_rows, needs_of, rows_to_read
from quorate.backends.layout import Layout
from quorate.backends.permits import OPERATIONS, Permits
from quorate.backends.service import DELETE_ROWS, Committed, Found, KeyRow, Write
from quorate.backends.transactions import Transactions
from quorate.client.flow import Flow, Pause
from quorate.errors import LimitExceeded, NotHappened
from quorate.store.views import Result, ResultFlag, Status

__all__ = ["Executor"]

CONFLICT_SECONDS: Final = 0.002
"""The pause after a conflict. It grows with each attempt."""


@final
class Executor:
    """Runs the commands of one session. If the session has a sentinel, only one command may run at a time."""

    def __init__(self, transactions: Transactions, layout: Layout) -> None:
        self.transactions: Final = transactions
        self.permits: Final = Permits(transactions, layout)
        self._layout = layout

    def execute(self, command: Command, until: float) -> Flow[Result]:
        """Run a command."""
        if command.operation in OPERATIONS:
            return self.permits.execute(command, until)
        if command.operation is Operation.DELETE_RANGE:
            return self._delete_range(command, until)
        return self._change_keys(command, until)

    def execute_batch(self, commands: Sequence[Command], until: float) -> Flow[list[Result]]:
        """Run the commands of a :class:`CommandBatch` as one transaction, and return the result of each."""
        if commands[0].operation is Operation.PUT and commands[0].fence is None:
            writes = [Write(part.key, part.value, part.owned) for put in commands if (part := put.part) is not None]
            done = yield from self.transactions.commit([], writes, until)
            return [Result(Status.OK, ResultFlag(0), done.revision, 0)] * len(commands)
        if len(commands) == 1:
            return [(yield from self.execute(commands[0], until))]
        merged = yield from self._change_keys(merge_transactions(commands), until)
        return [result_of_part(command, merged) for command in commands]

    def _change_keys(self, command: Command, until: float) -> Flow[Result]:
        needs = needs_of(command)
        for attempt in itertools.count():
            # First use a cheaper local read. If a row has changed elsewhere, the commit is refused.
            guessed = {} if attempt else self._guess_rows(command)  # a guess saves the read altogether
            unknown = [key for key in needs.keys if key not in guessed]
            fetched = yield from self.transactions.get(unknown, until, fresh=attempt > 0)
            ranges: dict[Part, Found] = {}
            for part in needs.ranges:
                ranges[part] = yield from self._rows_of(rows_to_read(command, part), until)
            plan = decide(command, guessed | {row.key: row for row in fetched.rows}, ranges)
            if command.fence is not None:
                holder = yield from self.permits.holder(*command.fence, until)
                if holder is None:
                    return Result(Status.FENCED, ResultFlag(0), fetched.revision, 0)
                plan.expected.append(holder)
            if plan.writes or (attempt and len(plan.expected) > 1):
                done = yield from self.transactions.commit(plan.expected, plan.writes, until)
                if done.revision:
                    return plan.result(done)
                yield Pause(random.SystemRandom().uniform(0, CONFLICT_SECONDS * min(attempt, 50)))
            elif attempt or not needs.keys:
                # There is nothing to write, and the only row came from a linearizable read.
                return plan.result(Committed(fetched.revision))
        raise AssertionError("the loop has no end")

    def _guess_rows(self, command: Command) -> dict[bytes, KeyRow]:
        """Return the rows that can be inferred from a command's conditions, and so need not be read.

        A wrong guess is harmless, because the commit checks these rows.
        """
        if creates_many_keys(command):
            return {key: KeyRow(key) for key in needs_of(command).keys}
        return infer_claim_rows(command) if hasattr(self.transactions.session, "expects_by_revision") else {}

    def _delete_range(self, command: Command, until: float) -> Flow[Result]:
        """Delete keys in as many transactions as necessary.

        Stop when half of the time has passed. The flag MORE then tells the caller to continue.
        """
        assert command.part is not None, "the command has a range"
        part = command.part._replace(limit=command.part.limit or DELETE_ROWS)
        half_time = (time.monotonic() + until) / 2
        while True:
            fetched = yield from self._rows_of(part, until)
            expected: list[KeyRow] = []
            if command.fence is not None:
                holder = yield from self.permits.holder(*command.fence, until)
                if holder is None:
                    return Result(Status.FENCED, ResultFlag(0), fetched.revision, 0)
                expected.append(holder)
            writes = deletions(part, fetched)
            count, size, revision = 0, len(writes), fetched.revision
            while count < len(writes) and (not count or time.monotonic() < half_time):
                piece = writes[count : count + size]
                if size < len(writes):
                    piece = [write._replace(span=None) for write in piece]
                try:
                    done = yield from self.transactions.commit(expected, piece, until)
                except (LimitExceeded, NotHappened) as error:
                    if isinstance(error, LimitExceeded) and size > 1:
                        size //= 2
                        continue
                    if not count:
                        raise
                    break  # report the deleted keys; the next command gets the error
                if not done.revision:
                    break
                count, revision = count + len(piece), done.revision
            if count or not writes:
                has_more = fetched.more or count < len(writes)
                return Result(Status.OK, ResultFlag.MORE if has_more else ResultFlag(0), revision, count)

    def _rows_of(self, part: Part, until: float) -> Flow[Found]:
        """Read the rows that an operation on a range returns or deletes."""

        def read(start: bytes, end: bytes, limit: int) -> Flow[Found]:
            if part.operation is Operation.DELETE_RANGE:
                return self.transactions.deletable(start, end, limit, until)
            return self.transactions.range(start, end, until, limit=limit, fresh=True)

        return self._layout.visible(read, part.key, part.end, part.limit)
