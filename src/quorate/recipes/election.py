"""Elections: one of all candidates leads, with a value that all clients can read. In the cluster it is a lock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, final

from quorate.client.flow import Flow, Pause
from quorate.client.keys import Key, Value, value_of
from quorate.client.outcomes import KINDS, checked
from quorate.client.rollback import HistoryMark
from quorate.errors import Indeterminate, LockLost, NoQuorum, NotLeader, Overloaded, Rejected, SessionLost
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.blocks import TaskBlock
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.calls import TaskCaller
from quorate.recipes.candidacy import Candidacy
from quorate.recipes.candidates import register
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.handle import HeldPermit, TaskAcquired
from quorate.recipes.inspection import AsyncInspection
from quorate.recipes.opening import opening
from quorate.recipes.options import permit_options
from quorate.store import commands
from quorate.store.views import PermitKind, Result

__all__ = ["AsyncCandidate", "AsyncElection", "AsyncObservation", "AsyncTerm", "Leader"]

POLL_SECONDS: Final = 30.0
"""How long one query of the history of an election stays open."""
RETRY_SECONDS: Final = 0.05
"""Pause of an observer when no node can answer."""


@dataclass(frozen=True)
class Leader:
    """The leader of an election: its ``value``, the ``token`` of its term, and its ``session``."""

    value: bytes
    token: int
    session: int


def proclaim(holders: PermitHolders, value: bytes, timeout: float | None) -> Flow[None]:
    """Change the value of a leader. Raises LockLost if it does not lead any more."""
    grant, label = holders.last_grant, holders.label
    if grant is None or grant.over is not None:
        raise LockLost(f"this process does not lead {label} any more{f': {grant.over}' if grant else ''}")
    command = commands.holder_value(value, session=1, acquisition=grant.acquisition)
    try:
        _, encoded = yield grant.client_session.submit(command, holders.options.context.seconds(timeout))
    except SessionLost as lost:
        raise LockLost(f"this process does not lead {label} any more: {lost}", outcome=lost.outcome) from None
    checked(Result.decode(encoded))


def current_leader(context: RecipeContext, name: bytes, timeout: float) -> Flow[Leader | None]:
    """Return the leader, or None. The answer is linearizable."""
    permit = yield from context.backend.permit(name, 1, timeout)
    if permit is None:
        return None
    if permit.kind is not PermitKind.ELECTION:
        raise Rejected(f"the name is in use as {KINDS[permit.kind]}; use another name for the election")
    first = permit.queue[0] if permit.queue else None
    return Leader(first.value, first.token, first.session) if first is not None and first.token else None


class LeaderObserver:
    """The position of an observer in the history of an election. It stays valid however a call ends."""

    def __init__(self, context: RecipeContext, name: bytes) -> None:
        self.context: Final = context
        self.name: Final = name
        self.after: int | None = None  # all changes up to this revision are known
        self.is_stale = True  # something changed since the leader was read
        self.last: Leader | None = None
        self._mark = HistoryMark(context.backend)

    def next(self) -> Flow[Leader]:
        """Wait for a leader that differs from the last one, even if connections fail."""
        backend, timeout = self.context.backend, self.context.timeout
        while True:
            if self._mark.is_lost:
                self._mark, self.after, self.is_stale = HistoryMark(backend), None, True
            try:
                if self.after is None:
                    self.after = yield from backend.barrier(timeout)
                if self.is_stale:
                    leader = yield from current_leader(self.context, self.name, timeout)
                    self.is_stale = False
                    if leader is not None and leader != self.last:
                        self.last = leader
                        return leader
                page = yield from backend.events(self.name, self.name + b"\0", self.after, True, POLL_SECONDS)
            except NotLeader, NoQuorum, Overloaded, Indeterminate:
                # No node can answer now. Changes meanwhile are in the history.
                yield Pause(RETRY_SECONDS)
                continue
            self.is_stale = bool(page.events) or page.compacted
            self.after = None if page.compacted else page.complete


@final
class AsyncTerm(HeldPermit, TaskAcquired):
    """A term as leader. A context manager that resigns at the end.

    ``held`` compares the clock with a deadline. ``token`` is greater than those of all earlier terms.

    asyncio: The body of ``async with`` is canceled when the term is lost.
    """

    def __init__(self, holders: PermitHolders, runner: TaskRunner) -> None:
        super().__init__(holders, runner)
        self._value = holders.options.value

    @property
    def value(self) -> bytes:
        """The value that others read."""
        return self._value

    async def proclaim(self, value: Value, timeout: float | None = None) -> None:
        """Change the value that others read. Raises LockLost if this process no longer leads."""
        new = value_of(value)
        await self._runner.run(proclaim(self._holders, new, timeout))
        self._value = new

    async def resign(self, timeout: float | None = None) -> None:
        """Stop leading. The next candidate leads in the same moment.

        Raises Rejected if this term has ended already, and LockLost if it was lost.
        """
        await self._release(timeout)


@final
class AsyncCandidate(TaskBlock):
    """A standing candidacy. A context manager, made by :meth:`Election.candidate`.

    It campaigns again after every loss, until it or its client is closed, or the program ends. Garbage collection does
    not end it. Called from one of its own callbacks, its methods return without waiting.
    """

    def __init__(self, candidacy: Candidacy[AsyncTerm], runner: TaskRunner) -> None:
        self._candidacy = candidacy
        self._runner = runner

    @property
    def term(self) -> AsyncTerm | None:
        """The :class:`Term` while this process certainly leads, and None otherwise. This sends no request."""
        return self._candidacy.term

    async def wait(self, timeout: float | None = None) -> AsyncTerm | None:
        """Wait until this process leads and ``on_elected`` has returned, and return :attr:`term`.

        That is None if the candidate is closed, or after a ``timeout`` that was passed here or to the election. If the
        cluster refuses the campaign, this raises the reason, such as Rejected.
        """
        return await self._runner.run(self._candidacy.wait(timeout))

    async def resign(self) -> None:
        """Call ``on_deposed``, release the leadership, and campaign again behind the others. A standby does nothing."""
        await self._runner.run(self._candidacy.resign())

    async def close(self) -> None:
        """Stop campaigning. A leader calls ``on_deposed``, and releases the leadership when that has returned.

        Like :meth:`resign`, this waits at most for the lease plus the client's timeout. If a callback still runs then,
        the candidate logs a warning, and keeps the leadership until the callback returns. A second call does nothing.
        """
        await self._runner.run(self._candidacy.close())

    async def _end(self, error: BaseException | None) -> None:
        await self.close()

    def _abandon(self) -> None:
        self._candidacy.close()

    def __repr__(self) -> str:
        return f"<Candidate {self._candidacy!r}>"


@final
class AsyncObservation:
    """An iterator over leaders, beginning with the current one. It waits forever.

    It always reports the latest leader, but may skip one that led only briefly. Only one task at a time may iterate.
    """

    def __init__(self, observer: LeaderObserver, runner: TaskRunner) -> None:
        self._observer = observer
        self._runner = runner

    def __aiter__(self) -> AsyncObservation:
        return self

    async def __anext__(self) -> Leader:
        return await self._runner.run(self._observer.next())

    def __repr__(self) -> str:
        return f"<Observation, last {self._observer.last}>"


@final
class AsyncElection(AsyncInspection):
    """An election: one of all candidates leads. Made by :meth:`quorate.Client.election`.

    The states CONNECTED, SUSPENDED and LOST of a leader are those of the holder of a :class:`Lock`. A paused leader may
    continue briefly after another has taken over, so check the term's token where it matters.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     chief = client.election("scheduler")
    ...     async with chief.campaign(b"me") as term:
    ...         (await chief.leader()).value, term.held
    ...         await term.proclaim(b"still me")
    ...         (await chief.leader()).value
    ...     await chief.leader() is None
    (b'me', True)
    b'still me'
    True
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner, name: Key, **options: Any) -> None:
        self._options = permit_options(context, PermitKind.ELECTION, "the election", name, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    @opening
    async def campaign(self, value: Value = b"", timeout: float | None = None) -> AsyncTerm:
        """Wait to lead, up to ``timeout`` seconds, with a value that others can read. Candidates are served in order.

        None means the timeout of the election, and 0 tries once. Raises NotHappened if another candidate leads, and
        names it. Raises Rejected if the name has another use. A wait that ends early leaves nothing behind.
        """
        term = AsyncTerm(PermitHolders(replace(self._options, value=value_of(value))), self._runner)
        try:
            await term._acquire_or_raise(timeout)
            return term
        except BaseException:  # perhaps an interruption after the grant
            term._holders.abandon_above(None, 0)
            raise

    def candidate(
        self,
        value: Value = b"",
        *,
        on_elected: Callable[[AsyncTerm], Any] | None = None,
        on_deposed: Callable[[], Any] | None = None,
    ) -> AsyncCandidate:
        """Campaign in the background with a ``value`` that others can read, and return the :class:`Candidate` at once.

        - ``on_elected(term)``: starts the leader's work, and returns. If it raises, the candidate logs that, steps
          down, and campaigns again after a second.
        - ``on_deposed()``: stops that work, when the term is no longer certain or is about to be released.

        The two alternate and never overlap, so ``on_deposed`` also follows an ``on_elected`` that has raised.
        Raises InvalidArgument for a callback that could never run, such as one with other parameters.

        asyncio: They may be coroutine functions. An ``on_elected`` that still runs at the end of the term is canceled.

        >>> import quorate.aio
        >>> async with quorate.aio.local() as client:
        ...     async with client.election("scheduler").candidate(b"me", on_deposed=lambda: print("stop")) as candidate:
        ...         (await candidate.wait()).value
        b'me'
        stop
        """
        options, runner = replace(self._options, value=value_of(value)), self._runner
        runner.attach()
        candidacy = Candidacy(
            options, runner, TaskCaller(), lambda holders: AsyncTerm(holders, runner), on_elected, on_deposed
        )
        try:
            candidacy.open()
            register(candidacy)
            return AsyncCandidate(candidacy, runner)
        except BaseException:  # the caller gets no handle with which to close it
            candidacy.close()
            raise

    async def leader(self, timeout: float | None = None) -> Leader | None:
        """Return the current :class:`Leader`, or None."""
        context = self._options.context
        return await self._runner.run(current_leader(context, self._options.name, context.seconds(timeout)))

    def observe(self) -> AsyncObservation:
        """Return an :class:`Observation` of the current leader and all that follow."""
        return AsyncObservation(LeaderObserver(self._options.context, self._options.name), self._runner)

    def __repr__(self) -> str:
        return f"<Election {self._options.shown_name!r}, lease {self._options.lease:g} s>"
