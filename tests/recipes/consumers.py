"""Functions for partitions that are written once, for threads and for asyncio, and that record their calls."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections import Counter
from dataclasses import dataclass
from typing import Any

from api.faces import Driven
from backends.endings import end_from_outside
from polling import until
from quorate.store import commands
from quorate.store.views import SessionEnd


async def finish(result: Any) -> Any:
    """Return the result of a method of either kind of partition."""
    return await result if inspect.isawaitable(result) else result


async def block(gate: threading.Event) -> None:
    """Wait for a gate, whether or not the partition is stopping."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        gate.wait(60)
    while not gate.is_set():
        await asyncio.sleep(0.005)


async def rest(partition: Any) -> None:
    await finish(partition.wait())


@dataclass
class Call:
    member: str
    partition: Any
    checkpoint: bytes | None
    rivals: list[Call]  # the calls for the same partition that were running when this one began
    has_ended: bool = False
    was_canceled: bool = False


class Consumers(contextlib.ExitStack):
    """The members of one set of partitions."""

    def __init__(self, client: Any, count: int, name: str = "orders") -> None:
        super().__init__()
        self.client, self.count, self.name = client, count, name
        self.is_asyncio = isinstance(client, Driven)
        self.calls: list[Call] = []

    def join(self, member: str, work: Any = rest, client: Any = None, **options: Any) -> Any:
        async def record(partition: Any) -> None:
            rivals = [call for call in self.running if call.partition.number == partition.number]
            call = Call(member, partition, partition.checkpoint, rivals)
            self.calls.append(call)
            try:
                await work(partition)
            except asyncio.CancelledError:
                call.was_canceled = True
                raise
            finally:
                call.has_ended = True

        def record_in_thread(partition: Any) -> None:
            with contextlib.suppress(StopIteration):
                record(partition).send(None)

        function = record if self.is_asyncio else record_in_thread
        opened = (client or self.client).partitions(self.name, self.count, function, member=member, **options)
        return self.enter_context(opened)

    @property
    def running(self) -> list[Call]:
        return [call for call in list(self.calls) if not call.has_ended]

    def owners(self) -> dict[int, str]:
        return {call.partition.number: call.member for call in self.running if not call.partition.stopping}

    def settle(self, *members: str) -> dict[int, str]:
        """Wait until these members run all partitions in even shares, and return the owners."""

        def even_owners() -> dict[int, str] | None:
            owners = self.owners()
            shares = [Counter(owners.values())[member] for member in members]
            return owners if sum(shares) == self.count and max(shares) - min(shares) <= 1 else None

        return until(even_owners)

    def check_one_owner(self) -> None:
        """Check that no calls for a partition have overlapped, and that each new owner had a higher token."""
        latest: dict[int, Any] = {}
        for call in self.calls:
            assert not call.rivals
            former = latest.get(call.partition.number)
            assert former is None or former is call.partition or former.token < call.partition.token
            latest[call.partition.number] = call.partition


def end_session_of(partitions: Any) -> None:
    """Let the service end a member's session, as if it had not heard from the member."""
    member = getattr(partitions, "_thing", partitions)._member
    session = member._incarnation.session
    if hasattr(member.backend, "service"):
        end_from_outside(session._session)
    else:
        member.backend._engine().propose(commands.session_end(session.session, SessionEnd.FORCED), 20.0).wait()
