"""Rate limiters: a token bucket for each key, which all processes share. Most hits are decided in the process."""

from __future__ import annotations

import asyncio
from typing import NoReturn, final

from quorate.client.keys import Key
from quorate.errors import InvalidArgument, NeverSupported
from quorate.recipes._buckets import Verdict
from quorate.recipes.context import NOT_PICKLED, RecipeContext, TaskRunner
from quorate.recipes.refills import Figures, LimiterKey, Refills, WhenCutOff, shared_refills

__all__ = ["AsyncLimiter", "Verdict"]


def open_refills(
    context: RecipeContext, name: Key, figures: Figures, when_cut_off: WhenCutOff, timeout: float | None
) -> Refills:
    """Check the options of a limiter, and return its state in this process."""
    if when_cut_off not in ("raise", "deny", "allow"):
        raise InvalidArgument(f"invalid when_cut_off {when_cut_off!r}: expected 'raise', 'deny' or 'allow'")
    if not (limit := context.seconds(timeout)):
        raise InvalidArgument("invalid timeout 0: the first hit of each key has to wait for the cluster")
    capabilities = context.backend.capabilities
    if not capabilities.key_ttl:
        raise NeverSupported(f"a limiter needs Quorate's own nodes, and this client uses {capabilities.service}")
    return shared_refills(context, name, figures, limit)


@final
class AsyncLimiter:
    """A rate limit for each key, over all processes. Made by :meth:`Client.limiter`.

    In any ``t`` seconds, the hits of a key that all processes allow cost at most ``burst + rate * t / per``. A process
    holds some tokens of its busy keys in advance, so most hits wait for nothing. With a ``burst`` below 20 it holds
    none, and the limit is exact.

    A key is text, bytes or an integer. ``7``, ``"7"`` and ``b"7"`` are the same key.

    asyncio: A canceled hit may have used its tokens.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     logins = client.limiter("logins", rate=2, per=60)
    ...     [bool(await logins.hit("anna")) for _ in range(3)], bool(await logins.hit("ben"))
    ([True, True, False], True)
    """

    __slots__ = ("_context", "_refills", "_runner", "_when_cut_off")

    def __init__(
        self, context: RecipeContext, runner: TaskRunner, name: Key, rate: float, per: float, burst: int | None,
        when_cut_off: WhenCutOff, timeout: float | None,
    ) -> None:  # fmt: skip
        self._refills = open_refills(context, name, Figures.checked(rate, per, burst), when_cut_off, timeout)
        self._context = context
        self._runner = runner
        self._when_cut_off = when_cut_off

    async def hit(self, key: LimiterKey, cost: int = 1) -> Verdict:
        """Take ``cost`` tokens from the key's bucket if it has them. The verdict is true if it had.

        A refused hit takes nothing. A cost above ``burst`` raises InvalidArgument, because it could never be allowed.
        If the process needs the cluster and cannot reach it, ``when_cut_off`` decides.
        """
        verdict = self._refills.buckets.hit(key, cost)
        if verdict is None:
            return await self._runner.run(self._refills.hit(key, cost, self._when_cut_off))
        if self._runner.is_turn_over(0):  # only asyncio
            await asyncio.sleep(0)
        return verdict

    async def reset(self, key: LimiterKey, *, timeout: float | None = None) -> None:
        """Fill the key's bucket. Other processes stop refusing the key within a second.

        After an error, the key may or may not be reset, and the call can be repeated.
        """
        await self._runner.run(self._refills.reset(key, self._context.seconds(timeout)))

    def __reduce__(self) -> NoReturn:
        raise TypeError(NOT_PICKLED)

    def __repr__(self) -> str:
        figures = self._refills.figures
        return f"<Limiter {self._refills.name}, {figures.rate:g} per {figures.per:g} s, burst {figures.burst}>"
