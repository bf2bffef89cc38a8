"""Deletes a range of keys, in several transactions if it does not fit into one."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from quorate.backends import permits
from quorate.backends.command import Command
from quorate.backends.interpreter import deletions
from quorate.backends.service import DELETE_ROWS, KeyRow
from quorate.client.flow import Flow
from quorate.errors import LimitExceeded, NotHappened
from quorate.store.views import Result, ResultFlag, Status

if TYPE_CHECKING:
    from quorate.backends.client_session import ServiceSession

__all__ = ["delete_range"]


def delete_range(client_session: ServiceSession, command: Command, until: float) -> Flow[Result]:
    """Delete keys until half of the time is over. The flag MORE tells the caller to continue."""
    assert command.part is not None, "the command has a range"
    part = command.part._replace(limit=command.part.limit or DELETE_ROWS)
    half_time = (time.monotonic() + until) / 2
    while True:
        found = yield from client_session.rows_of(part, until)
        expected: list[KeyRow] = []
        if command.fence is not None:
            holder = yield from permits.holder_of(client_session, *command.fence, until)
            if holder is None:
                return Result(Status.FENCED, ResultFlag(0), found.revision, 0)
            expected.append(holder)
        writes = deletions(part, found)
        count, size, revision = 0, len(writes), found.revision
        while count < len(writes) and (not count or time.monotonic() < half_time):
            piece = writes[count : count + size]
            if size < len(writes):
                piece = [write._replace(span=None) for write in piece]
            try:
                done = yield from client_session.commit(expected, piece, until)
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
            has_more = found.more or count < len(writes)
            return Result(Status.OK, ResultFlag.MORE if has_more else ResultFlag(0), revision, count)
