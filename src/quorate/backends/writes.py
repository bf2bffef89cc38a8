"""Submits commands to a session, and hides the loss of a shared session from callers that did not choose it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import final

from quorate.backends.command import decode
from quorate.backends.link import Link
from quorate.backends.reply import carry, settled
from quorate.backends.service import LAST_SECONDS, RESERVED_SECONDS, KeyReserved, NoSpace
from quorate.backends.sessions import Sessions
from quorate.client.backend import ClientSession
from quorate.client.flow import Flow, Pause
from quorate.errors import Indeterminate, LimitExceeded, NeverSupported, NotHappened, QuorateError, SessionLost
from quorate.store.commands import has_ttl
from quorate.store.views import Result

__all__ = ["Writes"]


def _outcome_of(lost: SessionLost) -> QuorateError:
    """Return the error for a caller that did not choose the session. SessionLost would mislead that caller."""
    kind = NotHappened if isinstance(lost.outcome, NotHappened) else Indeterminate
    return kind(f"the client's session was lost during the request: {lost}")


@final
class Writes:
    """The writes of :class:`quorate.client.backend.Backend`."""

    def __init__(self, link: Link, sessions: Sessions) -> None:
        self._link = link
        self._sessions = sessions

    def write(self, command: bytes, timeout: float, client_session: ClientSession | None = None) -> Flow[Result]:
        self._link.check_open()
        if has_ttl(command):
            raise NeverSupported(
                "cannot write a key with a ttl on this backend; use Quorate's own nodes, or a key of a session"
            )
        sessions = self._sessions
        deadline = time.monotonic() + timeout
        while True:
            writer = client_session or (shared := sessions.pooled(sessions.default_ttl))
            try:
                return Result.decode((yield writer.submit(command, max(deadline - time.monotonic(), 0.0)))[1])
            except KeyReserved as reserved:
                if not reserved.should_wait or deadline - time.monotonic() <= 2 * RESERVED_SECONDS:
                    raise
                yield Pause(RESERVED_SECONDS)  # wait here, so that the session's other commands can run
            except SessionLost as lost:
                if client_session is not None:
                    raise
                refusal = sessions.lasting_refusal(shared)
                if isinstance(refusal, NoSpace) and decode(command).stores_nothing:
                    return (yield from self._write_without_session(command, deadline))
                if refusal is not None:
                    raise refusal from lost
                if not isinstance(lost.outcome, NotHappened) or deadline - time.monotonic() <= LAST_SECONDS:
                    raise _outcome_of(lost) from lost

    def _write_without_session(self, command: bytes, deadline: float) -> Flow[Result]:
        """Delete keys of a service that is too full to open a session."""
        while (executor := self._sessions.reader().executor) is None:
            yield from self._sessions.read(settled, deadline - time.monotonic())
        running = carry(executor.execute(decode(command), deadline), self._link.at)
        result: Result = yield running.within(deadline - time.monotonic())
        return result

    def write_many(
        self, commands: Sequence[bytes], timeout: float, client_session: ClientSession | None = None
    ) -> Flow[list[bytes | QuorateError]]:
        self._link.check_open()
        sessions = self._sessions
        writer = client_session or (shared := sessions.pooled(sessions.default_ttl))
        results: list[bytes | QuorateError] = yield writer.submit_many(list(commands), timeout)
        if client_session is not None:
            return results
        if (refusal := sessions.lasting_refusal(shared)) is not None:
            return [refusal] * len(results)
        if isinstance(sessions.refusal(shared), LimitExceeded):  # the next session has another lease
            return (yield from self.write_many(commands, timeout))
        return [_outcome_of(result) if isinstance(result, SessionLost) else result for result in results]
