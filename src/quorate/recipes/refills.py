"""The requests of a rate limiter: `_buckets.pyx` decides what to ask, and `store/buckets.pxi` answers.

One request is under way at a time. A hit that cannot be decided in the process sends one for its own key, or else waits
for the next, which a flow in the background sends for all keys at once. That flow also refills and returns tokens.
Another one follows resets, because a process refuses an empty bucket without asking.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal, final

from quorate._process.forks import after_fork
from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause, run
from quorate.client.keys import Key
from quorate.client.outcomes import checked, error_of
from quorate.client.rollback import HistoryMark
from quorate.errors import (
    Indeterminate,
    InvalidArgument,
    NodeFailed,
    NoQuorum,
    NoRoom,
    QuorateError,
    Rejected,
    RequestTimeout,
)
from quorate.recipes._buckets import IDLE_SECONDS, Buckets, Verdict
from quorate.recipes.context import RecipeContext
from quorate.recipes.endless import is_temporary
from quorate.recipes.names import Name, wait_for_events
from quorate.recipes.weak_values import WeakValues
from quorate.store import commands
from quorate.store.views import EventKind, Result, ResultFlag, Status

__all__ = ["Figures", "LimiterKey", "Refills", "WhenCutOff", "shared_refills"]

type LimiterKey = str | bytes | int
type WhenCutOff = Literal["raise", "deny", "allow"]

TOKENS_MAX: Final = 10**12
"""As in csrc/command.h."""
FILL_SECONDS_MAX: Final = 10**8
"""How long an empty bucket may take to fill: about three years, which a key's time to live can cover."""
RETRY_SECONDS: Final = 0.1
POLL_SECONDS: Final = 30.0
NOTICE_MS: Final = 1000
"""The time to live of the key that announces a reset. Watches read it from the history."""
GOODBYE_SECONDS: Final = 1.0
"""How long a closing client waits for the return of its tokens."""
CUT_OFF_VERDICTS: Final = {"deny": Verdict(False, 0, 1.0), "allow": Verdict(True)}

_log = logging.getLogger("quorate.recipes")


@dataclass(frozen=True)
class Figures:
    """The checked figures of a limiter."""

    rate: float
    per: float
    burst: int

    @classmethod
    def checked(cls, rate: float, per: float, burst: int | None) -> Figures:
        """Raise InvalidArgument unless a bucket can have these figures.

        >>> Figures.checked(5, 60, None)
        Figures(rate=5, per=60, burst=5)
        """
        for name, value in (("rate", rate), ("per", per)):
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0.001 <= value <= TOKENS_MAX:
                raise InvalidArgument(f"invalid {name} {value!r}: expected a number from 0.001 to 10**12")
        if burst is None:
            if rate < 1:
                raise InvalidArgument(f"invalid rate {rate!r}: a bucket of that size admits no hit; pass burst= too")
            burst = math.floor(rate)
        if isinstance(burst, bool) or not isinstance(burst, int) or not 1 <= burst <= TOKENS_MAX:
            raise InvalidArgument(f"invalid burst {burst!r}: expected an integer from 1 to 10**12")
        if max(per, burst * per / rate) > FILL_SECONDS_MAX:
            raise InvalidArgument(
                f"invalid rate {rate!r} per {per!r} s: a bucket must fill within 10**8 seconds; use a counter instead"
            )
        return cls(rate, per, burst)


def _is_outage(error: QuorateError) -> bool:
    """Return whether an error says that the cluster cannot answer now."""
    return is_temporary(error) or isinstance(error, NodeFailed)


@final
class Refills:
    """The buckets of one limiter in this process, and their requests. All threads may call the public methods."""

    def __init__(self, name: Name, figures: Figures, timeout: float, clock: Callable[[], float] | None = None) -> None:
        self.name: Final = name
        self.figures: Final = figures
        self._context: Final = name.context
        self._timeout: Final = timeout
        self._clock: Final = clock
        self._key: Final = name.key(b"buckets")
        self._notice_key: Final = name.key(b"reset")
        self.begin()
        _all_refills[id(self)] = self
        self._context.releases.add_borrower(self)

    def begin(self) -> None:
        """Begin without tokens. A forked child must not spend those of its parent."""
        rate = self.figures.rate / self.figures.per
        self.buckets = Buckets(rate, self.figures.burst, len(self._key) + 1, self._set_alarm, self._clock)
        self._outage: QuorateError | None = None  # why the last request failed, until the cluster answers again
        self._is_following = False

    # Callers

    def hit(self, key: LimiterKey, cost: int, when_cut_off: WhenCutOff) -> Flow[Verdict]:
        """Let the cluster decide a hit that the buckets could not."""
        try:
            if (outage := self._outage) is not None:
                self.buckets.encoded(key)
                raise outage if isinstance(outage, NodeFailed) else self._cut_off_error(outage)
            verdict = yield from self._wait(key, cost, self._timeout)
        except QuorateError as error:
            is_undecided = isinstance(error, (NoQuorum, NoRoom, RequestTimeout)) or self._outage is not None
            if when_cut_off != "raise" and is_undecided and not isinstance(error, InvalidArgument):
                return CUT_OFF_VERDICTS[when_cut_off]
            if isinstance(error, RequestTimeout):
                raise self._cut_off_error(error) from None
            raise
        assert verdict is not None, "only a reset has no verdict"
        return verdict

    def reset(self, key: LimiterKey, timeout: float) -> Flow[None]:
        """Fill a key's bucket, and tell the processes that refuse it."""
        deadline = time.monotonic() + timeout
        notice = commands.put(self._notice_key, self.buckets.encoded(key), ttl_ms=NOTICE_MS)
        yield from self._wait(key, None, timeout)
        checked((yield from self._context.backend.write(notice, max(deadline - time.monotonic(), 0.0))))

    def give_back(self, timeout: float) -> None:
        """Return the held tokens, which would otherwise count as spent. Blocks."""
        deadline = time.monotonic() + min(timeout, GOODBYE_SECONDS)
        while self._outage is None and self.buckets.return_all() and (left := deadline - time.monotonic()) > 0:
            run(self._ask(left))
            time.sleep(0.001)  # another request may be under way

    def _wait(self, key: LimiterKey, cost: int | None, timeout: float) -> Flow[Verdict | None]:
        reply: Reply[Verdict | None] = Reply(timeout)
        try:
            try:
                # Handing the request to the background would cost more than the commit.
                if request := self.buckets.wait(key, cost, reply):
                    yield from self._send(request, timeout)
            except BaseException:
                reply.set(None)  # before the turn ends, so that the request is repeated without this hit
                raise
            finally:
                self.buckets.end_turn(reply)
            outcome: Verdict | None = yield reply
            return outcome
        finally:
            reply.set(None)  # a hit that was given up before its request costs no token

    def _cut_off_error(self, cause: QuorateError) -> NoQuorum:
        return NoQuorum(f"the limiter {self.name} holds no tokens for this key, and cannot ask the cluster: {cause}")

    # Requests

    def _set_alarm(self, seconds: float, number: int) -> None:
        background = self._context.backend.background

        def ring() -> Flow[None]:
            if self.buckets.take_alarm(number):
                yield from self._ask(self._timeout)

        with contextlib.suppress(QuorateError):  # the client is closed
            if seconds:
                background.at(time.monotonic() + seconds, lambda: background.start(ring()))
            else:
                background.start(ring())

    def _ask(self, timeout: float) -> Flow[None]:
        """Send requests while any is due, unless another caller has the turn."""
        asker = object()
        try:
            while request := self.buckets.next_request(asker):
                yield from self._send(request, timeout)
        except BaseException:
            if self._context.backend.background.ends:
                self._fail(Rejected("the client is closed"), repeats=False)
            raise
        finally:
            self.buckets.end_turn(asker)

    def _send(self, request: list[Any], timeout: float) -> Flow[None]:
        """Send a request, and pass its result or its error to those who wait."""
        backend, take = self._context.backend, self._take([commands.from_bucket(*arguments) for arguments in request])
        try:
            result = checked((yield from backend.write(take, timeout)))
            if not result.body:
                raise Indeterminate("the first answer was lost, and was too long to be kept")
            if not self._is_following:
                self._is_following = True
                backend.background.start(self._follow_resets(result.revision))
        except QuorateError as error:
            self._handle(error)
            return
        for reply, outcome in self.buckets.answered(result.body):
            if isinstance(outcome, int):
                reply.fail(error_of(Result(Status.LIMIT, ResultFlag(0), result.revision, outcome)))
            else:
                reply.set(outcome)

    def _take(self, parts: list[bytes]) -> bytes:
        figures = self.figures
        return commands.take(self._key, figures.burst, int(figures.rate * 1e6), math.ceil(figures.per * 1e6), parts)

    def _fail(self, error: QuorateError, *, repeats: bool) -> None:
        for reply in self.buckets.failed(repeats):
            reply.fail(error)

    def _handle(self, error: QuorateError) -> None:
        """Pass the error of a request to its callers. In an outage, let no further hits wait."""
        if _is_outage(error):
            self._set_outage(error)
            try:
                self._context.backend.background.start(self._outlast_outage(error))
            except QuorateError:  # the client is closed, or belongs to the parent process
                self._set_outage(None)
            else:
                self._fail(error if isinstance(error, NodeFailed) else RequestTimeout(str(error)), repeats=True)
                return
        self._fail(error, repeats=False)

    def _set_outage(self, error: QuorateError | None) -> None:
        self._outage, self.buckets.is_paused = error, error is not None

    # In the background

    def _outlast_outage(self, error: QuorateError) -> Flow[None]:
        _log.warning("the limiter %s cannot ask the cluster, and spends only what it holds: %s", self.name, error)
        probe = self._take([commands.from_bucket(b"", [])])  # a read could succeed while a full disk refuses writes
        try:
            while _is_outage(error):
                yield Pause(RETRY_SECONDS)
                try:
                    yield from self._context.backend.write(probe, POLL_SECONDS)
                    break
                except QuorateError as again:
                    error = again
        finally:
            self._set_outage(None)
        yield from self._ask(self._timeout)

    def _follow_resets(self, revision: int) -> Flow[None]:
        """Forget the refusals of keys that are reset after a revision, until the limiter is idle."""
        backend, key = self._context.backend, self._notice_key
        mark = HistoryMark(backend)
        try:
            while self.buckets.idle_seconds < IDLE_SECONDS and not mark.is_lost:
                page = yield from wait_for_events(self._context, key, key + b"\0", revision, POLL_SECONDS)
                if page is None:
                    continue
                if page.compacted:
                    return
                revision = max(revision, page.complete)
                for event in page.events:
                    if event.kind is EventKind.PUT:
                        self.buckets.forget(event.value)
        finally:
            # Without a watch, no refusal may last. The next request starts another one.
            self._is_following = False
            self.buckets.forget()


_all_refills: Final[WeakValues[int, Refills]] = WeakValues()
_shared: Final[WeakValues[tuple[int, bytes, Figures, float], Refills]] = WeakValues()


def shared_refills(context: RecipeContext, name: Key, figures: Figures, timeout: float) -> Refills:
    """Return the refills that a client's equal limiters share, so that a server may make one for each request."""
    limiter = Name(context, "limiter", name)
    identity = (id(context.backend), limiter.home, figures, timeout)
    if (refills := _shared.get(identity)) is None:
        refills = _shared[identity] = Refills(limiter, figures, timeout)
    return refills


def _begin_in_child() -> None:
    for refills in _all_refills.values():
        refills.begin()


after_fork(_begin_in_child)
