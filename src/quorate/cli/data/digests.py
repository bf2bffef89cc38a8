"""Compares the stores of running members by their digests at one index.

`node/native/clients/client_digests.pxi` is the server side.

A member can hash only a version that it has not left behind yet. So each attempt names an index ahead of all members.
The distance grows if a member gets there before the request, and falls back to 0 if the writes stop before that index.
Nothing is written, and no quorum is needed.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from quorate.cli.data.pace import Pace
from quorate.client._client import NativeClient
from quorate.client.outcomes import member_error
from quorate.engine._engine import Secret
from quorate.engine.messages import DigestState, Kind, decode_digest, decode_status, digest_query
from quorate.errors import AccessDenied, Overloaded, QuorateError

__all__ = ["verify"]

Result: TypeAlias = Literal["same", "different", "alone", "behind", "ahead", "busy", "no_answer"]

POLL_SECONDS: Final = 0.01
STEP_BYTES: Final = 256 << 10
"""What a node hashes for one request."""
ATTEMPT_SECONDS: Final = 0.5
"""If no member reaches the index in this time, the next attempt chooses a lower one."""


@dataclass
class _Member:
    name: str
    node: NativeClient | None
    timeout: float
    applied: int = 0
    state: DigestState = DigestState.MISSED
    digest: str | None = None
    result: Result | None = None
    """None while the member takes part."""
    error: str | None = None

    def ask(self, kind: Kind, body: bytes) -> bytes | None:
        """Return the answer to a request, or set the result that explains why there is none."""
        assert self.node is not None
        try:
            self.applied, answer = self.node.ask(kind, body, self.timeout).wait()
        except AccessDenied:
            raise
        except Overloaded:
            self.result = "busy"
        except QuorateError as error:
            self.result, self.error = "no_answer", member_error(str(error))
        else:
            return bytes(answer or b"")
        return None

    def poll(self, index: int) -> None:
        """Begin or continue the digest at an index."""
        if answer := self.ask(Kind.QUERY, digest_query(index)):
            self.state, digest = decode_digest(answer)
            self.digest = f"{digest:016x}" if self.state is DigestState.COMPLETE else None

    def finish(self, index: int, *, is_paced: bool) -> None:
        """Wait until the member has reached the index, and has hashed its store."""
        deadline = time.monotonic() + self.timeout
        pace = Pace()
        while self.result is None and self.state is not DigestState.COMPLETE:
            if self.state is DigestState.MISSED:
                return
            if self.state is DigestState.WAITING:
                if time.monotonic() >= deadline:
                    self.result = "behind"
                    return
                time.sleep(POLL_SECONDS)
            self.poll(index)
            if is_paced:
                pace.wait(STEP_BYTES, self.applied)


def verify(statuses: list[dict[str, Any]], secret: Secret | None, timeout: float) -> dict[str, Any]:
    """Compare the members that ``quorate status`` has found. Return the verdict, the index and each member's result.

    ``timeout`` limits each request, the search for an index, and the wait for a member that is behind.
    """
    with ExitStack() as stack:
        members = [_connect(status, secret, timeout, stack) for status in statuses]
        pool = ThreadPoolExecutor(len(members))
        stack.callback(pool.shutdown, wait=False)  # after Ctrl-C, its threads end when the connections are closed
        comparison = _Comparison(members, pool)
        leaders = [(status["term"], at) for at, status in enumerate(statuses) if status.get("role") == "leader"]
        if leaders:
            comparison.exclude_ahead_of(members[max(leaders)[1]])
        index = comparison.collect(timeout)
    _judge(members)
    results = {member.result for member in members}
    return {
        "verdict": "different" if "different" in results else "same" if results == {"same"} else "incomplete",
        "index": index,
        "members": [
            {field: getattr(member, field) for field in ("name", "result", "digest", "applied", "error")}
            for member in members
        ],
    }


def _connect(status: dict[str, Any], secret: Secret | None, timeout: float, stack: ExitStack) -> _Member:
    name = status.get("name", status["address"])
    if "term" not in status:
        return _Member(name, None, timeout, result="no_answer", error=status["error"])
    node = NativeClient([status["address"]], follow=False, label="quorate status", secret=secret)
    return _Member(name, stack.enter_context(node), timeout, applied=status["revision"])


class _Comparison:
    def __init__(self, members: list[_Member], pool: ThreadPoolExecutor) -> None:
        self._members = members
        self._pool = pool
        self._index = 0
        self._is_paced = True

    def exclude_ahead_of(self, leader: _Member) -> None:
        """Exclude members that have applied what the leader does not have: the others would never reach their index."""
        answer = leader.ask(Kind.STATUS, b"")
        if answer and (status := decode_status(answer))["role"] == "leader":
            last_revision = status["revision"] + status["last_index"] - status["applied"]
            for member in self._active():
                if member.applied > last_revision:
                    member.result = "ahead"

    def collect(self, timeout: float) -> int:
        """Get the digests at one index, and return that index."""
        distance, deadline = 0, time.monotonic() + timeout
        self._for_each(lambda member: member.ask(Kind.STATUS, b""))
        while self._active():
            start = self._newest()
            self._index = start + distance
            is_reached = self._wait_for_index()
            is_last = time.monotonic() >= deadline
            if is_reached and (is_last or not self._is_missed()):
                self._for_each(lambda member: member.finish(self._index, is_paced=self._is_paced))
                if not self._is_missed():  # a member that was behind may have skipped the index by a snapshot
                    break
                # Under a memory limit, a member also ends a digest during which too many keys change. The pauses may
                # have used up the time, so the attempts without them get their own.
                if self._is_paced:
                    self._is_paced = False
                    distance, deadline = 0, time.monotonic() + timeout
                    continue
            if is_last:
                break
            distance = 2 * (self._newest() - start) if is_reached else 0
        return self._index

    def _wait_for_index(self) -> bool:
        """Name the index to all members. Return whether one of them has reached it in time."""
        deadline = time.monotonic() + ATTEMPT_SECONDS
        while True:
            self._for_each(lambda member: member.poll(self._index))
            if self._newest() >= self._index:
                return True
            if time.monotonic() >= deadline or not self._active():
                return False
            time.sleep(POLL_SECONDS)

    def _active(self) -> list[_Member]:
        return [member for member in self._members if member.result is None]

    def _newest(self) -> int:
        return max((member.applied for member in self._active()), default=0)

    def _is_missed(self) -> bool:
        return any(member.state is DigestState.MISSED for member in self._active())

    def _for_each(self, call: Callable[[_Member], object]) -> None:
        list(self._pool.map(call, self._active()))


def _judge(members: list[_Member]) -> None:
    """Give the remaining members their results. If digests differ, only that of a majority counts as the same."""
    counts = Counter(member.digest for member in members if member.result is None and member.digest)
    for member in members:
        if member.result is not None:
            member.digest = None  # it may be from an earlier attempt
        elif member.digest is None:
            member.result = "busy"
        elif counts.total() == 1 and len(members) > 1:
            member.result = "alone"
        else:
            member.result = "same" if len(counts) == 1 or counts[member.digest] > len(members) / 2 else "different"
