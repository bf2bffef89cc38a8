"""The attempts that execute in this worker, but do not belong to a run that is loaded here.

An attempt is detached if its run has moved, or if it was *kept* running when a failed commit or a lost session unloaded
its run. ``handover.py`` has the code with which a run's owner finds such an attempt and fetches its result.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias, final

import msgspec

from quorate.app.core._core import Deadlines
from quorate.app.core.records.runs import AttemptToken, Holder, JournalEntry
from quorate.app.core.records.setbacks import AnySetback
from quorate.app.workflows.machine.events import AttemptResult
from quorate.app.workflows.replay.replay import Fault

__all__ = [
    "Collect",
    "Collected",
    "DetachedAttempts",
    "Forget",
    "Interest",
    "KeptResult",
    "ListKept",
    "Origin",
    "token_of",
]

RESULT_RETENTION_SECONDS: Final = 3600.0
"""How long an attempt's result is kept for the run's owner. It stays longer only while that owner still wants it."""
UNLOADING_SECONDS: Final = 0.1

Interest: TypeAlias = Literal["awaited", "undecided", "unwanted"]
"""Whether a run wants the result of an attempt: "awaited" if the attempt's token is in the journal, "undecided" if the
token may still be added, and "unwanted" if it never will be."""


def token_of(holder: Holder, step: str) -> str:
    """Return the token of a holder's attempt at a step. A later owner can compute it even if the holder is frozen."""
    return f"{holder[0]}/{holder[1]}/{step}"


def _holder_of(token: str) -> Holder | None:
    process, *rest = token.split("/", 2)
    return (process, int(rest[0])) if rest else None


class ListKept(msgspec.Struct, tag=True):
    """Asks a worker for the attempts that it has kept of a run; see :meth:`DetachedAttempts.list_kept`."""

    holder: Holder


class Collect(msgspec.Struct, tag=True):
    """Asks a worker to wait for the end of its attempt with this ``token``, and to reply with :class:`Collected`.

    With ``cancel``, the worker first interrupts the attempt.
    """

    token: str
    cancel: bool = False


class Forget(msgspec.Struct, tag=True):
    """Request to forget attempts, because their results are stored or their runs have ended."""

    tokens: list[str]


class Collected(msgspec.Struct):
    """The reply to :class:`Collect`. If no field is set, the attempt is unknown or has ended without a result."""

    is_running: bool = False
    entry: JournalEntry | None = None
    fault: tuple[str, str] | None = None
    """If the attempt makes the run stuck, the reason and the line of code."""
    setback: AnySetback | None = None


class LocalAttempt(Protocol):
    """The parts of :class:`Attempt` that this worker still uses after the attempt's run has moved away."""

    @property
    def task(self) -> asyncio.Future[None]: ...
    @property
    def can_outlast_session(self) -> bool: ...
    @property
    def entry(self) -> JournalEntry | None: ...
    @property
    def fault(self) -> Fault | None: ...
    @property
    def setback(self) -> AnySetback | None: ...
    @property
    def has_result(self) -> bool: ...
    def abandon(self) -> None: ...
    def stop(self) -> None: ...


class RunWithAttempts(Protocol):
    """A loaded run that has begun attempts in this worker; see :class:`RunningAttempts`."""

    def lose_session(self) -> None: ...


class Origin(NamedTuple):
    """The run and step to which a detached attempt belongs. ``holder`` is set if the attempt began without a token."""

    workflow: str
    key: bytes
    step: str
    runner: AttemptToken
    holder: Holder | None = None


@final
class KeptResult:
    """The result of an attempt that had ended before it was detached. It implements :class:`LocalAttempt`."""

    can_outlast_session: Final = True

    def __init__(self, result: AttemptResult, done: asyncio.Future[None]) -> None:
        self.entry, self.has_result = result.entry, result.has_result
        self.fault, self.setback = result.fault, result.setback
        self.task = done

    def abandon(self) -> None:
        """Do nothing: the attempt has ended."""

    def stop(self) -> None:
        """Do nothing: the attempt has ended."""


@final
class DetachedAttempts:
    """The detached attempts of one worker. Each is found by its token.

    An attempt stays until the run's owner has stored its result, so the result is not lost if the run moves again.
    """

    def __init__(self, deadlines: Deadlines) -> None:
        self.attempts: Final[dict[str, LocalAttempt]] = {}
        self.origins: Final[dict[str, Origin]] = {}
        self.holding_runs: Final[dict[Holder, RunWithAttempts]] = {}
        """The loaded runs that have begun attempts here. Those attempts are kept if their run is unloaded."""
        self.tokens_to_forget: Final[dict[str, list[str]]] = {}
        """For each worker that is being told to forget attempts, the tokens to send next; see ``forget_attempt()``."""
        self.lost_sessions = 0
        self.has_new_doubts: Final = asyncio.Event()
        self._deadlines = deadlines
        self._kept: dict[Holder, dict[str, JournalEntry]] = {}
        self._attempts_in_doubt: dict[tuple[str, bytes], dict[str, Origin]] = {}
        """By run and token, the attempts that their runs may not want any more; see ``inquiries.py``."""

    def add(self, attempt: LocalAttempt, origin: Origin, entry: JournalEntry | None = None) -> None:
        """Let owners ask for the result of an attempt. If it has a holder, they can also ask for its ``entry``."""
        token = origin.runner.token
        self.attempts[token], self.origins[token] = attempt, origin
        if origin.holder is not None and entry is not None:
            self._kept.setdefault(origin.holder, {})[origin.step] = entry
        attempt.task.add_done_callback(lambda _: self._expire_later(token))

    def _expire_later(self, token: str) -> None:
        if token in self.attempts:
            self._deadlines.add(time.monotonic() + RESULT_RETENTION_SECONDS, self._expire, token)

    def _expire(self, token: str) -> None:
        if self.origins[token].runner.process:  # an outage may have delayed the owner, so ask before dropping it
            self.doubt(token)
            self._expire_later(token)
        else:
            self.forget(token)

    # Requests of owners

    def list_kept(self, holder: Holder) -> dict[str, JournalEntry] | None:
        """Return a journal entry with a token for each attempt of a holder, or None if its run is still loaded here."""
        return None if holder in self.holding_runs else dict(self._kept.get(holder, {}))

    async def collect(self, request: Collect, until: float) -> Collected:
        """Wait for an attempt, and return its result. If it has not ended by ``until``, report that it is running."""
        if (attempt := self.attempts.get(request.token)) is None:
            if _holder_of(request.token) in self.holding_runs:  # the loaded run may yet detach the attempt
                await asyncio.sleep(UNLOADING_SECONDS)
                return Collected(is_running=True)
            return Collected()
        if request.cancel:
            attempt.abandon()
        if not attempt.task.done():
            await asyncio.wait([attempt.task], timeout=max(until - time.monotonic(), 0.0))
        if not attempt.task.done():
            return Collected(is_running=True)
        fault = None if attempt.fault is None else (attempt.fault.reason, attempt.fault.line)
        return Collected(False, attempt.entry if attempt.has_result else None, fault, setback=attempt.setback)

    def forget(self, token: str) -> None:
        """Remove an attempt, and interrupt it if it is running."""
        if (attempt := self.attempts.pop(token, None)) is None:
            return
        self.confirm(token)
        self._deadlines.remove(token)
        origin = self.origins.pop(token)
        if origin.holder is not None:
            del self._kept[origin.holder][origin.step]
            if not self._kept[origin.holder]:
                del self._kept[origin.holder]
        attempt.stop()

    # The worker's session and process

    def lose_session(self) -> None:
        """Interrupt the attempts that need the session. The others go on, but may be given away or canceled."""
        self.lost_sessions += 1
        for run in self.holding_runs.values():
            run.lose_session()
        for token, attempt in list(self.attempts.items()):
            if self.origins[token].runner.process and attempt.can_outlast_session:
                self.doubt(token)
            else:
                self.forget(token)

    def forget_all(self) -> None:
        """Interrupt and drop all detached attempts. The runs that are loaded now will not have their attempts kept."""
        self.holding_runs.clear()
        for token in list(self.attempts):
            self.forget(token)

    # Attempts in doubt

    def doubt(self, token: str) -> None:
        """Mark an attempt as *in doubt*, so that ``inquiries.py`` asks the run's owner whether it is still wanted."""
        origin = self.origins[token]
        self._attempts_in_doubt.setdefault((origin.workflow, origin.key), {})[token] = origin
        self.has_new_doubts.set()

    def confirm(self, token: str) -> None:
        """Mark an attempt as no longer in doubt."""
        if self._attempts_in_doubt and (origin := self.origins.get(token)) is not None:
            run = origin.workflow, origin.key
            if self._attempts_in_doubt.get(run, {}).pop(token, None) and not self._attempts_in_doubt[run]:
                del self._attempts_in_doubt[run]

    def is_in_doubt(self, workflow: str, key: bytes) -> bool:
        """Return whether an attempt of a run is in doubt."""
        return (workflow, key) in self._attempts_in_doubt

    def list_doubts(self) -> list[Origin]:
        """Return the attempts that are in doubt."""
        return [origin for origins in self._attempts_in_doubt.values() for origin in origins.values()]
