"""Groups: processes with data, each a member as long as it is alive. registration.py keeps members, group_view.py reads
them."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from types import TracebackType
from typing import Any, Final, Protocol, final

from quorate._switches import check_switch
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow
from quorate.client.keys import Key, Value, value_of
from quorate.errors import QuorateError
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, TaskRunner, TaskWatchRunner
from quorate.recipes.endless import watch_limit, within
from quorate.recipes.group_view import Change, GroupMember, GroupView
from quorate.recipes.names import Name, query_seconds
from quorate.recipes.opening import opening
from quorate.recipes.options import lease_of
from quorate.recipes.registration import UNSET, MemberRegistration, Unset, ring_member
from quorate.recipes.undo import suppress_node_failed_on_exit

__all__ = ["AsyncGroup", "AsyncGroupWatch", "AsyncMembership"]

POLL_SECONDS: Final = 30.0
"""How long one query for further changes stays open."""


class OwnSession(Protocol):
    """A session that the user opened: :class:`quorate.Session` or its asyncio twin."""

    _client_session: ClientSession


def members_of(name: Name, timeout: float | None) -> Flow[list[GroupMember]]:
    """Return the members in the order of their names."""
    limit = name.context.seconds(timeout)
    view = GroupView(name.context, name)
    yield from view.read(limit)
    if not view.members:
        yield from name.check(limit, local=True)
    return [view.members[member] for member in sorted(view.members)]


class MembershipView:
    """The properties of a membership, the same for threads and for asyncio."""

    __slots__ = ("_registration", "_runner")

    def __init__(self, registration: MemberRegistration, runner: Any) -> None:
        self._registration = registration
        self._runner = runner

    @property
    def name(self) -> str:
        """The member's name."""
        return self._registration.member.name

    @property
    def data(self) -> bytes:
        """The data that others see."""
        return self._registration.data

    @property
    def weight(self) -> float:
        """The member's weight in rings."""
        return self._registration.member.weight

    @property
    def zone(self) -> str | None:
        """The member's zone in rings."""
        return self._registration.member.zone

    @property
    def held(self) -> bool:
        """Whether this process is certainly a member. This compares the clock with a deadline."""
        return self._registration.held()

    def __repr__(self) -> str:
        return f"<Membership {self._registration}>"


@final
class AsyncMembership(MembershipView, TaskBlock):
    """A membership of a group, made by :meth:`Group.join`. A context manager that leaves at the end."""

    __slots__ = ()

    async def leave(self, *, timeout: float | None = None) -> None:
        """Leave the group. A second call does nothing."""
        await self._runner.run(self._registration.leave(timeout))

    async def update(
        self,
        data: Value | Unset = UNSET,
        *,
        weight: float | Unset = UNSET,
        zone: str | Unset | None = UNSET,
        timeout: float | None = None,
    ) -> None:
        """Change what others see.

        Raises Rejected if this is no longer a member, and SessionLost if it is not one at the moment. If it joins again
        by itself, it does so with the new values.
        """
        await self._runner.run(self._registration.update(data, weight, zone, timeout))

    async def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            await self.leave()

    def _abandon(self) -> None:
        self._registration.abandon("it has left")


class GroupChanges:
    """The position of a watch in the history of a group."""

    __slots__ = ("_changes", "_view", "name")

    def __init__(self, name: Name) -> None:
        self.name = name
        self._view: GroupView | None = None
        self._changes: deque[Change] = deque()

    def next(self, timeout: float) -> Flow[Change | None]:
        """Return the next change, or None if there is none in time."""
        deadline = time.monotonic() + timeout
        context = self.name.context
        while not self._changes:
            if self._view is None:
                yield from self.name.check(query_seconds(context, deadline))
                view = GroupView(context, self.name)
                self._changes.extend((yield from view.read(query_seconds(context, deadline))))
                self._view = view
                continue
            left = deadline - time.monotonic()
            if left < 0:
                return None
            self._changes.extend((yield from self._view.next_changes(min(left, POLL_SECONDS))))
        return self._changes.popleft()

    def __repr__(self) -> str:
        return f"{self.name}, at revision {self._view.revision if self._view is not None else 0}"


@final
class AsyncGroupWatch:
    """An iterator over the changes of a group, beginning with the current members as "joined".

    It misses nothing: after a long interruption it compares the members with those it knew and reports the differences.
    A context manager. Only one task at a time may iterate, and :meth:`close` from any task ends it.
    """

    __slots__ = ("_changes", "_runner")

    def __init__(self, name: Name, runner: TaskRunner) -> None:
        self._changes = GroupChanges(name)
        self._runner = TaskWatchRunner(runner)

    async def next(self, timeout: float = math.inf) -> Change | None:
        """Return the next change, or None if there is none within ``timeout`` seconds or the watch is closed.

        The cluster has to answer within that time, so it gets at least 10 ms.
        """
        return await self._runner.run(within(watch_limit(timeout), self._changes.next))

    async def close(self) -> None:
        """End the watch. An iteration ends. A second call does nothing."""
        self._runner.close()

    def __aiter__(self) -> AsyncGroupWatch:
        return self

    async def __anext__(self) -> Change:
        while not self._runner.closed:
            change = await self.next(POLL_SECONDS)
            if change is not None:
                return change
        raise StopAsyncIteration

    async def __aenter__(self) -> AsyncGroupWatch:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<GroupWatch {self._changes}{', closed' if self._runner.closed else ''}>"


@final
class AsyncGroup:
    """Processes with data, each a member as long as it is alive. Made by :meth:`Client.group`.

    * CONNECTED: :meth:`members` returns the current group.
    * SUSPENDED: nothing new is known. This process is a member as long as ``held`` says so.
    * LOST: others have seen this process leave. It joins again by itself when the cluster is reachable.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     workers = client.group("workers")
    ...     async with workers.join("w1", b"10.0.0.1:80"), workers.join("w2", weight=2.0):
    ...         for member in await workers.members():
    ...             member.name, member.data, member.weight
    ...     await workers.members()
    ('w1', b'10.0.0.1:80', 1.0)
    ('w2', b'', 2.0)
    []
    """

    __slots__ = ("_name", "_runner")

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key) -> None:
        self._name = Name(context, "group", name)
        self._runner = runner

    @opening
    async def join(
        self,
        member: str,
        data: Value = b"",
        *,
        weight: float = 1.0,
        zone: str | None = None,
        lease: float = 10.0,
        rejoin: bool = True,
        on_lost: Callable[[str], Any] | None = None,
        session: OwnSession | None = None,
        timeout: float | None = None,
    ) -> AsyncMembership:
        """Join the group as ``member``, a name of up to 255 bytes, until this process leaves or ends.

        - ``data``, ``weight`` and ``zone`` are visible to others; a ring uses the last two.
        - ``lease``: seconds without a sign of life after which the member is removed.
        - ``rejoin``: join again after a lost session.
        - ``on_lost(reason)``: called when this is no longer a member and will not join again.
        - ``session``: use this session. The member leaves with it, and ``lease`` and ``rejoin`` do not apply.

        Raises Rejected, with the current member, if the name is taken.
        """
        check_switch("rejoin", rejoin)
        check_holder_callbacks(None, on_lost, self._runner.can_await)
        registration = MemberRegistration(
            self._name, ring_member(member, weight, zone), value_of(data), lease_of(lease), bool(rejoin), self._runner,
            on_lost, None if session is None else session._client_session,
        )  # fmt: skip
        try:
            await self._runner.run(registration.join(self._name.context.seconds(timeout)))
            return AsyncMembership(registration, self._runner)
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            registration.abandon("joining was interrupted")
            raise

    async def members(self, *, timeout: float | None = None) -> list[GroupMember]:
        """Return the members in the order of their names."""
        return await self._runner.run(members_of(self._name, timeout))

    def watch(self) -> AsyncGroupWatch:
        """Return a :class:`GroupWatch` of the members and their changes."""
        return AsyncGroupWatch(self._name, self._runner)

    def __repr__(self) -> str:
        return f"<Group {self._name}>"
