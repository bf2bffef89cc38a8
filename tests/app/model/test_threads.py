"""Plain functions: their middleware, the bound of a worker, and what happens if they compute or hang."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

import quorate.app as q
from quorate import ConfigError
from quorate.testing import run_app


def test_thread_middleware_runs_in_the_thread_of_each_plain_function() -> None:
    app, seen, local = q.App("wrapped"), [], threading.local()

    @app.thread_middleware
    def outer(call: q.CallInfo, proceed: Callable[[], Any]) -> Any:
        local.path = "outer"
        try:
            return proceed()
        finally:
            seen.append((call.kind, call.component, call.method, local.path))

    @app.thread_middleware
    def inner(call: q.CallInfo, proceed: Callable[[], Any]) -> Any:
        local.path += " inner"
        return proceed()

    def work() -> None:
        local.path += " work"

    @app.sharded(slots=1)
    class Cart(q.Component[str]):
        @q.call
        def plain(self) -> None:
            work()

        @q.call
        async def other(self) -> None: ...

    @app.workflow
    class Order(q.Workflow[None, None]):
        async def run(self) -> None:
            await self.ship()

        @q.step
        def ship(self) -> None:
            work()

    task = app.task(work)
    app.every(3600, name="sweep")(work)

    async def main() -> None:
        async with run_app(app) as rig:
            await Cart.at("a").other()
            await Cart.at("a").plain()
            await Order.at("o").execute(None)
            await task.execute()
            await app.trigger("sweep")
            await rig.settle()

    asyncio.run(main())
    calls = [("call", "Cart", "plain"), ("step", "Order", "ship"), ("step", "work", "work"), ("job", "jobs", "sweep")]
    assert seen == [(*call, "outer inner work") for call in calls]


def test_invalid_thread_middleware_and_bounds_are_refused() -> None:
    async def waits(call: q.CallInfo, proceed: Any) -> None: ...

    app = q.App("refusing")
    for function in (waits, lambda call: None):
        with pytest.raises(ConfigError, match="expected a plain `def name"):
            app.thread_middleware(function)  # type: ignore[type-var]
    for count in (0, 1.5, True):
        with pytest.raises(ConfigError, match="invalid threads="):
            app.run(threads=count)  # type: ignore[arg-type]
