"""Classes for threads. Generated from recipes/election.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, final

from quorate.client.keys import Key, Value, value_of
from quorate.recipes._sync.inspection import Inspection
from quorate.recipes.acquisition import PermitHolders
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.recipes.election import Leader, LeaderObserver, current_leader, proclaim
from quorate.recipes.handle import HeldPermit, ThreadHandle
from quorate.recipes.options import permit_options
from quorate.store.views import PermitKind

__all__ = ["Election", "Observation", "Term"]


@final
class Term(HeldPermit, ThreadHandle):
    """A term as leader. A context manager that resigns at the end.

    ``held`` compares the clock with a deadline. ``token`` is greater than those of all earlier terms. The term also
    ends when Python collects this object.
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

    def __enter__(self) -> Term:
        self._enter_scope()
        return self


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
        self._runner = runner

    def campaign(self, value: Value = b"", timeout: float | None = None) -> Term:
        """Wait to lead, up to ``timeout`` seconds, with a value that others can read. Candidates are served in order.

        None means the timeout of the election, and 0 tries once. Raises NotHappened if another candidate leads, and
        names it. Raises Rejected if the name has another use. A wait that ends early leaves nothing behind.
        """
        term = Term(PermitHolders(replace(self._options, value=value_of(value))), self._runner)
        term._acquire_or_raise(timeout)
        return term

    def leader(self, timeout: float | None = None) -> Leader | None:
        """Return the current :class:`Leader`, or None."""
        context = self._options.context
        return self._runner.run(current_leader(context, self._options.name, context.seconds(timeout)))

    def observe(self) -> Observation:
        """Return an :class:`Observation` of the current leader and all that follow."""
        return Observation(LeaderObserver(self._options.context, self._options.name), self._runner)

    def __repr__(self) -> str:
        return f"<Election {self._options.shown_name!r}, lease {self._options.lease:g} s>"
