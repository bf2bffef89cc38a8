"""Idempotent calls are sent again after a broken connection, and take effect once."""

from __future__ import annotations

import asyncio

import pytest

import quorate.app as q
from app.support.scenario import play
from quorate import (
    CallFailed,
    Indeterminate,
)


def test_idempotent_calls_take_effect_once() -> None:
    app = q.App("once")
    runs: list[str] = []

    @app.sharded(slots=4)
    class Account(q.Component[str]):
        @q.call(idempotent=True)
        async def deposit(self, cents: int) -> int:
            runs.append(self.key)
            total = await self.state.get(int, default=0) + cents
            await self.state.put(total)
            assert await self.state.get(int, default=0) == total, "a call sees its own writes"
            if cents < 0:
                raise ValueError("negative")
            return total

    async def scenario() -> None:
        account = Account.at("anna")
        assert [await account.deposit(5) for _ in range(3)] == [5, 10, 15]
        with pytest.raises(CallFailed):
            await account.deposit(-1)
        assert await account.deposit(0) == 15, "a call that raised has written nothing"

    play(app, scenario)


def cut() -> None:
    """Break the connections of this process to workers."""
    for peer in list(app_once.running.caller._peers._peers.values()):
        assert peer.channel is not None
        peer.channel.abort("as by a broken network")


app_once = q.App("once-only")
deposits: list[int] = []


@app_once.sharded(slots=4)
class Savings(q.Component[str]):
    @q.call(idempotent=True)
    async def deposit(self, cents: int) -> int:
        deposits.append(cents)
        total = await self.state.get(int, default=0) + cents
        await self.state.put(total)
        if len(deposits) == 1:
            cut()
        return total


def test_idempotent_call_is_sent_again_and_takes_effect_once() -> None:
    async def scenario() -> None:
        assert await Savings.at("anna").deposit(7) == 7
        assert deposits == [7], "the call went on without its caller, and its stored result was the answer"
        assert await Savings.at("anna").deposit(1) == 8

    deposits.clear()
    play(app_once, scenario)


def test_unknown_idempotent_call_never_raises_not_happened() -> None:
    async def scenario() -> None:
        worker = app_once._running[0]
        assert worker.host is not None
        call = asyncio.ensure_future(Savings.at("anna", timeout=2.0).deposit(7))
        while not deposits:
            await asyncio.sleep(0.001)
        worker.host.use_session(None)  # from now on it answers that it does not own the key
        with pytest.raises(Indeterminate):
            await call

    deposits.clear()
    play(app_once, scenario)
