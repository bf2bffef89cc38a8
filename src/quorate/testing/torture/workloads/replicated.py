"""A replicated object: calls and linearizable reads of its registers, from one replica for each user.

Its log is short and its replicas are replaced now and then, so that faults also hit snapshots, trims and loads.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from quorate.errors import Indeterminate, NotHappened, ReplicaStopped
from quorate.testing.torture.workloads.base import Attempt, Settings, User
from quorate.testing.torture.workloads.registers import KEYS, TURNS, Registers

__all__ = ["Replicated"]


LOG_BYTES = 4096
REOPEN_CHANCE = 0.02


class Table:
    """The object. It encodes itself, because a run must not need msgspec."""

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    def apply(self, index: int, command: bytes) -> bool | None:
        key, kind, argument = json.loads(command)
        if kind == "write":
            self.values[key] = argument
            return None
        expected, new = argument
        if self.values.get(key) != expected:
            return False
        self.values[key] = new
        return True

    def snapshot(self) -> bytes:
        return json.dumps(self.values).encode()

    def restore(self, data: bytes) -> None:
        self.values = json.loads(data)


class Replicated(Registers):
    """The operations and the check of :class:`Registers`, on a replicated object."""

    name = "replicated"
    claim = "linearizable: calls and reads of all replicas fit one order, and no replica stops"
    users = 3

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._replicas: dict[str, Any] = {}  # by user; each ends with its client

    def act(self, user: User) -> None:
        """Write a register, read it, or read and then compare-and-set it."""
        if user.random.random() < REOPEN_CHANCE and user.name in self._replicas:
            self._replicas.pop(user.name).close()
        key = f"registers/{next(self._turns) // TURNS}/{user.random.randrange(KEYS)}"
        choice = user.random.random()
        if choice < 0.3:
            self._call(user, key, "write", next(self._values))
        elif (seen := self.read(user, key)) and choice < 0.7:
            self._call(user, key, "cas", (seen.value, next(self._values)))

    def read(self, user: User, key: str) -> Attempt[Any]:
        """Read a register. With ``stale_reads``, claim that a local read is linearizable."""

        def get(replica: Any) -> Any:
            with replica.read("local" if self.settings.stale_reads else "linearizable") as table:
                return table.values.get(key)

        return user.attempt(self.name, key, "read", None, lambda: self._use(user, get), read=True)

    def _call(self, user: User, key: str, kind: str, argument: Any) -> None:
        command = json.dumps([key, kind, argument]).encode()
        user.attempt(self.name, key, kind, argument, lambda: self._use(user, lambda replica: replica.propose(command)))

    def _use[T](self, user: User, operation: Callable[[Any], T]) -> T:
        try:
            return operation(self._replica_of(user))
        except ReplicaStopped as error:
            raise AssertionError(f"no fault may stop a replica, but {error}") from error

    def _replica_of(self, user: User) -> Any:
        if user.name not in self._replicas:
            try:
                self._replicas[user.name] = user.client.replicated(self.name, Table, log_bytes=LOG_BYTES)
            except Indeterminate as error:
                raise NotHappened(f"the replica could not be opened: {error}") from error
        return self._replicas[user.name]
