"""Classes for threads. Generated from recipes/limiter.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from typing import NoReturn, final

from quorate.client.keys import Key
from quorate.recipes._buckets import Verdict
from quorate.recipes.context import NOT_PICKLED, RecipeContext, ThreadRunner
from quorate.recipes.limiter import open_refills
from quorate.recipes.refills import Figures, LimiterKey, WhenCutOff

__all__ = ["Limiter"]


@final
class Limiter:
    """A rate limit for each key, over all processes. Made by :meth:`Client.limiter`.

    In any ``t`` seconds, the hits of a key that all processes allow cost at most ``burst + rate * t / per``. A process
    holds some tokens of its busy keys in advance, so most hits wait for nothing. With a ``burst`` below 20 it holds
    none, and the limit is exact.

    A key is text, bytes or an integer. ``7``, ``"7"`` and ``b"7"`` are the same key.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     logins = client.limiter("logins", rate=2, per=60)
    ...     [bool(logins.hit("anna")) for _ in range(3)], bool(logins.hit("ben"))
    ([True, True, False], True)
    """

    __slots__ = ("_context", "_refills", "_runner", "_when_cut_off")

    def __init__(
        self, context: RecipeContext, runner: ThreadRunner, name: Key, rate: float, per: float, burst: int | None,
        when_cut_off: WhenCutOff, timeout: float | None,
    ) -> None:  # fmt: skip
        self._refills = open_refills(context, name, Figures.checked(rate, per, burst), when_cut_off, timeout)
        self._context = context
        self._runner = runner
        self._when_cut_off = when_cut_off

    def hit(self, key: LimiterKey, cost: int = 1) -> Verdict:
        """Take ``cost`` tokens from the key's bucket if it has them. The verdict is true if it had.

        A refused hit takes nothing. A cost above ``burst`` raises InvalidArgument, because it could never be allowed.
        If the process needs the cluster and cannot reach it, ``when_cut_off`` decides.
        """
        verdict = self._refills.buckets.hit(key, cost)
        if verdict is None:
            return self._runner.run(self._refills.hit(key, cost, self._when_cut_off))
        return verdict

    def reset(self, key: LimiterKey, *, timeout: float | None = None) -> None:
        """Fill the key's bucket. Other processes stop refusing the key within a second.

        After an error, the key may or may not be reset, and the call can be repeated.
        """
        self._runner.run(self._refills.reset(key, self._context.seconds(timeout)))

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        figures = self._refills.figures
        return f"<Limiter {self._refills.name}, {figures.rate:g} per {figures.per:g} s, burst {figures.burst}>"
