"""Components: sums that workers keep in the app's store, and in a database that compares epochs."""

from __future__ import annotations

import contextlib
import functools
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any, ClassVar

from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, User
from quorate.testing.torture.workloads.calls import AppWorkload
from quorate.testing.torture.workloads.counters import check_sums

__all__ = ["Components"]

WRITERS = """
SELECT key, epoch, worker, MIN(number), MAX(number) FROM writes GROUP BY key, epoch, worker ORDER BY MIN(number)
"""


class Components(AppWorkload):
    """Increments of sums, directly and through nested calls."""

    name = "components"
    claim = "single activation: epochs grow, each epoch has one worker, every acknowledged call is counted once"
    users = 4
    KEYS: ClassVar = ("a", "b", "c")

    async def make_calls(self, user: User) -> None:
        """Increment a sum."""
        component, key = user.random.choice(("Counted", "Relay", "Ledger")), user.random.choice(self.KEYS)
        await self.attempt(user, f"{component}/{key}", "increment", 1, self.at(component, key, user).add())

    async def read_back(self, user: User) -> None:
        """Read the final sums, and the order in which the workers wrote to the database."""

        def read(key: str, kind: str, operation: Callable[[], Any]) -> None:
            user.attempt(self.name, key, kind, None, operation, read=True)

        for key in self.KEYS:
            for component in ("Counted", "Relay"):
                await self.read_final(user, f"{component}/{key}", "read", self.at(component, key).total)
        with contextlib.closing(sqlite3.connect(self.settings.ledger, timeout=30.0)) as ledger:
            for key, total in ledger.execute("SELECT key, total FROM ledger").fetchall():
                read(f"Ledger/{key}", "read", functools.partial(int, total))
            read("writers", "writers", lambda: [list(row) for row in ledger.execute(WRITERS)])

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """Check the sums of each key, and the workers that wrote to the database."""
        problems: list[Problem] = []
        for key in sorted({operation.key for operation in history}):
            operations = [operation for operation in history if operation.key == key]
            if key == "writers":
                for operation in operations:
                    if operation.outcome == "ok":
                        problems += _check_writers(operation.result)
            else:
                problems += check_sums(key, operations)
        return problems


def _check_writers(writers: Iterable[tuple[str, int, str, int, int]]) -> list[Problem]:
    """Check that each epoch has one worker, and that no worker writes after one with a later epoch.

    Each row has a key, an epoch, a worker, and the numbers of its first and last write. Rows are in the order of the
    first writes.
    """
    problems = []
    previous: dict[str, tuple[int, str, int]] = {}
    for key, epoch, worker, first_write, last_write in writers:
        previous_epoch, previous_worker, previous_last_write = previous.get(key, (0, "", 0))
        if epoch == previous_epoch:
            problems.append(
                Problem("single activation", f"{previous_worker} and {worker} both wrote {key} in epoch {epoch}")
            )
        elif epoch < previous_epoch:
            problems.append(
                Problem(
                    "epochs grow", f"{worker} wrote {key} in epoch {epoch} after {previous_worker} in {previous_epoch}"
                )
            )
        elif first_write < previous_last_write:
            problems.append(
                Problem(
                    "fencing", f"{previous_worker} wrote {key} in epoch {previous_epoch} after {worker} had in {epoch}"
                )
            )
        previous[key] = (epoch, worker, last_write)
    return problems
