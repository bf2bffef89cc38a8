"""Classes for threads. Generated from recipes/election.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, final

from quorate.client.keys import Key, Value, value_of
from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.callback_checks import check_holder_callbacks
from quorate.recipes.calls import ThreadCaller
from quorate.recipes.candidacy import Candidacy
from quorate.recipes.candidates import register
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.election import Leader, LeaderObserver, current_leader, proclaim
from quorate.recipes.handle import HeldPermit, ThreadAcquired
from quorate.recipes.options import permit_options
from quorate.store.views import PermitKind

__all__ = ["Candidate", "Election", "Observation", "Term"]


@final
class Term(HeldPermit, ThreadAcquired):
    """A term as leader. A context manager that resigns at the end.

    ``held`` compares the clock with a deadline. ``token`` is greater than those of all earlier terms.
    """

    def __init__(self, holders: PermitHolders, runner: ThreadRunner) -> None:
        super().__init__(holders, runner)
        self._value = holders.options.value

    @property
    def value(self) -> bytes:
        """The value that others read."""
        return self._value

    def proclaim(self, value: Value, timeout: float | None = None) -> None:
        """Change the value that others read. Raises LockLost if this process no longer leads."""
        new = value_of(value)
        self._runner.run(proclaim(self._holders, new, timeout))
        self._value = new

    def resign(self, timeout: float | None = None) -> None:
        """Stop leading. The next candidate leads in the same moment.

        Raises Rejected if this term has ended already, and LockLost if it was lost.
        """
        self._release(timeout)


@final
class Candidate(ThreadBlock):
    """A standing candidacy. A context manager, made by :meth:`Election.candidate`.

    It campaigns again after every loss, until it or its client is closed, or the program ends. Garbage collection does
    not end it. Called from one of its own callbacks, its methods return without waiting.
    """

    def __init__(self, candidacy: Candidacy[Term], runner: ThreadRunner) -> None:
        self._candidacy = candidacy
        self._runner = runner

    @property
    def term(self) -> Term | None:
        """The :class:`Term` while this process certainly leads, and None otherwise. This sends no request."""
        return self._candidacy.term

    def wait(self, timeout: float | None = None) -> Term | None:
        """Wait until this process leads and ``on_elected`` has returned, and return :attr:`term`.

        That is None if the candidate is closed, or after a ``timeout`` that was passed here or to the election. If the
        cluster refuses the campaign, this raises the reason, such as Rejected.
        """
        return self._runner.run(self._candidacy.wait(timeout))

    def resign(self) -> None:
        """Call ``on_deposed``, release the leadership, and campaign again behind the others. A standby does nothing."""
        self._runner.run(self._candidacy.resign())

    def close(self) -> None:
        """Stop campaigning. A leader calls ``on_deposed``, and releases the leadership when that has returned.

        Like :meth:`resign`, this waits at most for the lease plus the client's timeout. If a callback still runs then,
        the candidate logs a warning, and keeps the leadership until the callback returns. A second call does nothing.
        """
        self._runner.run(self._candidacy.close())

    def _end(self, error: BaseException | None) -> None:
        self.close()

    def _abandon(self) -> None:
        self._candidacy.close()

    def __repr__(self) -> str:
        return f"<Candidate {self._candidacy!r}>"


@final
class Observation:
    """An iterator over leaders, beginning with the current one. It waits forever.

    It always reports the latest leader, but may skip one that led only briefly. Only one thread at a time may iterate.
    """

    def __init__(self, observer: LeaderObserver, runner: ThreadRunner) -> None:
        self._observer = observer
        self._runner = runner

    def __iter__(self) -> Observation:
        return self

    def __next__(self) -> Leader:
        return self._runner.run(self._observer.next())

    def __repr__(self) -> str:
        return f"<Observation, last {self._observer.last}>"


@final
class Election(Inspection):
    """An election: one of all candidates leads. Made by :meth:`quorate.Client.election`.

    The states CONNECTED, SUSPENDED and LOST of a leader are those of the holder of a :class:`Lock`. A paused leader may
    continue briefly after another has taken over, so check the term's token where it matters.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     chief = client.election("scheduler")
    ...     with chief.campaign(b"me") as term:
    ...         chief.leader().value, term.held
    ...         term.proclaim(b"still me")
    ...         chief.leader().value
    ...     chief.leader() is None
    (b'me', True)
    b'still me'
    True
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner, name: Key, **options: Any) -> None:
        self._options = permit_options(context, PermitKind.ELECTION, "the election", name, **options)
        check_holder_callbacks(self._options.on_suspect, self._options.on_lost, runner.can_await)
        self._runner = runner

    def campaign(self, value: Value = b"", timeout: float | None = None) -> Term:
        """Wait to lead, up to ``timeout`` seconds, with a value that others can read. Candidates are served in order.

        None means the timeout of the election, and 0 tries once. Raises NotHappened if another candidate leads, and
        names it. Raises Rejected if the name has another use. A wait that ends early leaves nothing behind.
        """
        term = Term(PermitHolders(replace(self._options, value=value_of(value))), self._runner)
        try:
            term._acquire_or_raise(timeout)
            return term
        except BaseException:  # perhaps an interruption after the grant
            term._holders.abandon_above(None, 0)
            raise

    def candidate(
        self,
        value: Value = b"",
        *,
        on_elected: Callable[[Term], Any] | None = None,
        on_deposed: Callable[[], Any] | None = None,
    ) -> Candidate:
        """Campaign in the background with a ``value`` that others can read, and return the :class:`Candidate` at once.

        - ``on_elected(term)``: starts the leader's work, and returns. If it raises, the candidate logs that, steps
          down, and campaigns again after a second.
        - ``on_deposed()``: stops that work, when the term is no longer certain or is about to be released.

        The two alternate and never overlap, so ``on_deposed`` also follows an ``on_elected`` that has raised.
        Raises InvalidArgument for a callback that could never run, such as one with other parameters.

        >>> import quorate
        >>> with quorate.local() as client:
        ...     with client.election("scheduler").candidate(b"me", on_deposed=lambda: print("stop")) as candidate:
        ...         candidate.wait().value
        b'me'
        stop
        """
        options, runner = replace(self._options, value=value_of(value)), self._runner
        runner.attach()
        candidacy = Candidacy(
            options, runner, ThreadCaller(), lambda holders: Term(holders, runner), on_elected, on_deposed
        )
        try:
            candidacy.open()
            register(candidacy)
            return Candidate(candidacy, runner)
        except BaseException:  # the caller gets no handle with which to close it
            candidacy.close()
            raise

    def leader(self, timeout: float | None = None) -> Leader | None:
        """Return the current :class:`Leader`, or None."""
        context = self._options.context
        return self._runner.run(current_leader(context, self._options.name, context.seconds(timeout)))

    def observe(self) -> Observation:
        """Return an :class:`Observation` of the current leader and all that follow."""
        return Observation(LeaderObserver(self._options.context, self._options.name), self._runner)

    def __repr__(self) -> str:
        return f"<Election {self._options.shown_name!r}, lease {self._options.lease:g} s>"
