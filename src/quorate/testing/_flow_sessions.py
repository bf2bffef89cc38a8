"""Sessions and answers of a FlowRig: what `quorate.engine` does with commands and queries, one step at a time."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol, final

from quorate.client.outcomes import error_of
from quorate.errors import Indeterminate, NoQuorum, NotHappened, QuorateError, RequestTimeout, SessionLost
from quorate.store import Store, commands
from quorate.store.views import Result, SessionEnd, Status

__all__ = ["Parked", "RigAnswer", "RigCluster", "RigProcess", "RigSession", "Sent"]

MARGIN: Final = 0.1
"""The share of its ttl by which a client gives up a session earlier than the cluster, as the native code does."""
NUMBERED: Final = 1
"""The flag of a command that is applied exactly once, in order."""


class RigCluster(Protocol):
    """The part of a :class:`~quorate.testing.flows.FlowRig` that sessions and backends use."""

    @property
    def store(self) -> Store: ...
    @property
    def now(self) -> float: ...
    @property
    def index(self) -> int: ...
    def next_session_id(self) -> int: ...
    def apply(self, command: bytes) -> Result: ...
    def end_session(self, lane: RigSession, reason: SessionEnd) -> None: ...
    def drive(self, until: Callable[[], bool]) -> None: ...


class RigProcess(Protocol):
    """The part of a :class:`~quorate.testing.flows.FlowClient` that its sessions and queries use."""

    dead: bool
    cut_off: bool

    @property
    def rig(self) -> RigCluster: ...
    @property
    def label(self) -> str: ...
    @property
    def clock_rate(self) -> float: ...
    @property
    def runs(self) -> bool: ...
    def lane_says(self, lane: RigSession, what: str) -> None: ...


class RigAnswer:
    """A pending request. Waiting for it drives the rig."""

    def __init__(self, rig: RigCluster, client: RigProcess, until: float) -> None:
        self.rig = rig
        self.client = client
        self.until = until
        self.told = False
        self._value: Any = None
        self._error: QuorateError | None = None

    @property
    def done(self) -> bool:
        return self.told

    def tell(self, value: Any = None, error: QuorateError | None = None) -> None:
        """Set the answer. Only the first call counts."""
        if not self.told:
            self.told, self._value, self._error = True, value, error

    def wait(self, timeout: float | None = None) -> Any:
        if not self.told:
            self.rig.drive(lambda: self.told)
        if self._error is not None:
            raise self._error
        return self._value

    def attach(self, completions: Any, attached: object) -> None:
        raise NotImplementedError("a FlowRig has no event loop")


class Sent(RigAnswer):
    """A command in the queue of a session."""

    def __init__(self, client_session: RigSession, command: bytes, until: float) -> None:
        super().__init__(client_session.rig, client_session.client, until)
        self.command = command
        self.sent = not client_session.client.cut_off  # it was sent, so it may still be applied
        self.result: tuple[int, bytes] | None = None  # set when it is applied; the client learns it later


class Parked(RigAnswer):
    """A query that waits for a condition or for its timeout."""

    def __init__(self, client: RigProcess, look: Callable[[], tuple[bool, Any]], until: float) -> None:
        super().__init__(client.rig, client, until)
        self.look = look


@final
class RigSession:
    """A simulated :class:`quorate.client.backend.ClientSession`."""

    def __init__(self, client: RigProcess, ttl: float, label: str) -> None:
        self.rig: Final = client.rig
        self.client: Final = client
        self.id: Final = client.rig.next_session_id()
        self.ttl: Final = ttl
        self.state = "opening"
        self.loss: str | None = None
        self.deadline = 0.0
        self.expires = 0.0  # when the cluster expires it
        self.ended = False  # in the cluster
        self.most = math.inf  # the latest deadline, even if the session is renewed
        self.closing: RigAnswer | None = None
        self.number = 0
        self.line: deque[Sent] = deque()  # not applied yet
        self.applied: deque[Sent] = deque()  # applied, and not told
        self.opening = RigAnswer(self.rig, client, self.rig.now + 1e9)
        nonce = self.id.to_bytes(16, "little")
        result = self.rig.apply(commands.session_open(nonce, int(ttl * 1000 + 0.5), label=label.encode()))
        self.session = 0 if error_of(result) else result.number
        self.opening.tell((self.session, _encoded(result)))
        if self.session:
            self.state = "open"
            self.renew()
        else:
            self.state, self.loss, self.ended = "lost", "the cluster did not open the session", True

    def renew(self) -> None:
        """Acknowledge a renewal that was sent now."""
        self.deadline = min(self.rig.now + self.ttl * (1 - MARGIN) / self.client.clock_rate, self.most)
        if self.rig.now < self.most:
            self.expires = min(self.rig.now, self.most) + self.ttl

    def limit(self, seconds: float | None) -> None:
        self.most = math.inf if seconds is None else self.rig.now + seconds
        self.deadline = min(self.deadline, self.most)

    def held(self) -> bool:
        return self.state == "open" and self.rig.now < self.deadline and not self.client.dead

    def submit(self, command: bytes, timeout: float) -> Sent:
        sent = Sent(self, command, self.rig.now + timeout)
        if self.client.dead:
            return sent  # there is no answer
        if self.state not in ("open", "opening"):
            sent.tell(error=SessionLost(f"the session has ended: {self.loss}", outcome=NotHappened("not applied")))
        else:
            self.line.append(sent)
        return sent

    def submit_many(self, commands: list[bytes], timeout: float) -> RigAnswer:
        raise NotImplementedError("a FlowRig submits commands one by one")

    def close(self, timeout: float) -> RigAnswer:
        if self.closing is None:
            self.closing = RigAnswer(self.rig, self.client, self.rig.now + timeout)
            if self.ended:
                self.closing.tell()
            else:
                while self.line:
                    self.deliver()
                self.state = "closing"
                self.rig.end_session(self, SessionEnd.GOODBYE)
                self.state = "closed"
                self.closing.tell()
        return self.closing

    def deliver(self) -> None:
        """Apply the oldest queued command."""
        sent = self.line.popleft()
        self.number += 1
        command = bytearray(sent.command)
        command[2] |= NUMBERED
        command[4:24] = (
            (1).to_bytes(4, "little") + self.session.to_bytes(8, "little") + self.number.to_bytes(8, "little")
        )
        result = self.rig.apply(bytes(command))
        sent.result = (self.rig.index, _encoded(result))
        self.applied.append(sent)

    def tell(self) -> None:
        """Deliver the oldest answer to the client."""
        sent = self.applied.popleft()
        assert sent.result is not None, "applied"
        if sent.result[1][0] == Status.SESSION_LOST:
            self.lose("the cluster has ended the session")
            sent.tell(error=SessionLost("the session has ended", outcome=NotHappened("not applied")))
        else:
            sent.tell(sent.result)

    def lose(self, why: str) -> None:
        """End the session on the client's side."""
        if self.state not in ("open", "opening"):
            return
        self.state, self.loss, self.deadline = "lost", why, 0.0
        for sent in (*self.applied, *self.line):
            outcome: QuorateError = Indeterminate("possibly applied") if sent.sent else NotHappened("not sent")
            sent.tell(error=SessionLost(f"the session was lost: {why}", outcome=outcome))
        self.applied.clear()
        # Commands that were sent may still arrive, because the cluster ends the session later than its client.
        self.line = deque(sent for sent in self.line if sent.sent and not self.ended)
        self.client.lane_says(self, "lost")

    def expire(self) -> None:
        """Fail the requests that have timed out."""
        for sent in self.applied:
            if sent.until <= self.rig.now:
                sent.tell(error=RequestTimeout("no answer within the timeout"))
        for sent in [queued for queued in self.line if queued.until <= self.rig.now]:
            if sent.sent:
                sent.tell(error=RequestTimeout("no answer within the timeout"))
            else:
                self.line.remove(sent)
                sent.tell(error=NoQuorum("no leader"))

    def __repr__(self) -> str:
        return f"<RigSession of {self.client.label!r}, session {self.session}, {self.state}>"


def _encoded(result: Result) -> bytes:
    """Encode a result as the store does."""
    return (
        bytes([result.status, result.flags])
        + result.revision.to_bytes(8, "little")
        + result.number.to_bytes(8, "little")
        + result.body
    )
