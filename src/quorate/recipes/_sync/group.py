"""Classes for threads. Generated from recipes/group.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import TracebackType
from typing import Any, final

from quorate._switches import check_switch
from quorate.client.keys import Key, Value, value_of
from quorate.errors import QuorateError
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.context import RecipeContext, ThreadRunner, ThreadWatchRunner
from quorate.recipes.endless import watch_limit, within
from quorate.recipes.group import POLL_SECONDS, GroupChanges, MembershipView, OwnSession, members_of
from quorate.recipes.group_view import Change, GroupMember
from quorate.recipes.names import Name
from quorate.recipes.options import lease_of
from quorate.recipes.registration import UNSET, MemberRegistration, Unset, ring_member
from quorate.recipes.undo import suppress_node_failed_on_exit

__all__ = ["Group", "GroupWatch", "Membership"]


@final
class Membership(MembershipView, ThreadBlock):
    """A membership of a group, made by :meth:`Group.join`. A context manager that leaves at the end."""

    __slots__ = ()

    def leave(self, *, timeout: float | None = None) -> None:
        """Leave the group. A second call does nothing."""
        self._runner.run(self._registration.leave(timeout))

    def update(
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
        self._runner.run(self._registration.update(data, weight, zone, timeout))

    def _end(self, error: BaseException | None) -> None:
        with suppress_node_failed_on_exit(error):
            self.leave()

    def _abandon(self) -> None:
        self._registration.abandon("it has left")


@final
class GroupWatch:
    """An iterator over the changes of a group, beginning with the current members as "joined".

    It misses nothing: after a long interruption it compares the members with those it knew and reports the differences.
    A context manager. Only one thread at a time may iterate, and :meth:`close` from any thread ends it.
    """

    __slots__ = ("_changes", "_runner")

    def __init__(self, name: Name, runner: ThreadRunner) -> None:
        self._changes = GroupChanges(name)
        self._runner = ThreadWatchRunner(runner)

    def next(self, timeout: float = math.inf) -> Change | None:
        """Return the next change, or None if there is none within ``timeout`` seconds or the watch is closed.

        The cluster has to answer within that time, so it gets at least 10 ms.
        """
        return self._runner.run(within(watch_limit(timeout), self._changes.next))

    def close(self) -> None:
        """End the watch. An iteration ends. A second call does nothing."""
        self._runner.close()

    def __iter__(self) -> GroupWatch:
        return self

    def __next__(self) -> Change:
        while not self._runner.closed:
            change = self.next(POLL_SECONDS)
            if change is not None:
                return change
        raise StopIteration

    def __enter__(self) -> GroupWatch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<GroupWatch {self._changes}{', closed' if self._runner.closed else ''}>"


@final
class Group:
    """Processes with data, each a member as long as it is alive. Made by :meth:`Client.group`.

    * CONNECTED: :meth:`members` returns the current group.
    * SUSPENDED: nothing new is known. This process is a member as long as ``held`` says so.
    * LOST: others have seen this process leave. It joins again by itself when the cluster is reachable.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     workers = client.group("workers")
    ...     with workers.join("w1", b"10.0.0.1:80"), workers.join("w2", weight=2.0):
    ...         for member in workers.members():
    ...             member.name, member.data, member.weight
    ...     workers.members()
    ('w1', b'10.0.0.1:80', 1.0)
    ('w2', b'', 2.0)
    []
    """

    __slots__ = ("_name", "_runner")

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key) -> None:
        self._name = Name(context, "group", name)
        self._runner = runner

    def join(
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
    ) -> Membership:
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
            self._runner.run(registration.join(self._name.context.seconds(timeout)))
            return Membership(registration, self._runner)
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            registration.abandon("joining was interrupted")
            raise

    def members(self, *, timeout: float | None = None) -> list[GroupMember]:
        """Return the members in the order of their names."""
        return self._runner.run(members_of(self._name, timeout))

    def watch(self) -> GroupWatch:
        """Return a :class:`GroupWatch` of the members and their changes."""
        return GroupWatch(self._name, self._runner)

    def __repr__(self) -> str:
        return f"<Group {self._name}>"
