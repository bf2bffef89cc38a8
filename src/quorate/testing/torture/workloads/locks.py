"""Locks: users acquire a lock, check that they hold it, guard writes with it, and release it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from quorate.errors import NotHappened
from quorate.testing.torture.record import RecordedOperation
from quorate.testing.torture.workloads.base import Problem, User, Workload
from quorate.testing.torture.workloads.exclusive import check_exclusive

__all__ = ["Locks"]


class Locks(Workload):
    """``client.lock``, half of the time with ``background_release``."""

    name = "locks"
    claim = "mutual exclusion: tokens grow, holders do not overlap, fencing works"
    users = 4
    pause = 0.05
    NAMES: ClassVar = ("locks/0", "locks/1")
    LEASE: ClassVar = 2.0
    """Seconds."""

    def act(self, user: User) -> None:
        """Use one of the locks, from the request to the release."""
        client, name = user.client, user.random.choice(self.NAMES)
        lock = client.lock(name, lease=self.LEASE, background_release=user.random.random() < 0.5)
        timeout = user.random.choice((0.0, 0.2, 2.0))

        def acquire() -> int:
            if not lock.acquire(timeout=timeout):
                raise NotHappened("not granted in time")
            return int(lock.token)

        token = user.attempt(self.name, name, "acquire", None, acquire).value
        if token is None:
            return
        for _ in range(user.random.randint(1, 3)):
            user.attempt(
                self.name, name, "guarded", token,
                lambda: client.put(f"{name}/guarded", b"%d" % token, if_fence=(name, token)),
            )  # fmt: skip
            user.wait(user.random.choice((0.0, 0.01, 0.1)))
            user.attempt(self.name, name, "check", token, lambda: bool(lock.held), read=True)
        user.attempt(self.name, name, "release", token, lock.release)

    @classmethod
    def check(cls, history: Sequence[RecordedOperation]) -> list[Problem]:
        """See :func:`~quorate.testing.torture.workloads.exclusive.check_exclusive`."""
        return check_exclusive(history, "the lock")
