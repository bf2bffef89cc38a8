"""Calls of an app that has ended in this process, or that has no worker any more."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import quorate.aio
import quorate.app as q
from quorate import ConfigError, ConnectionLost, Unreachable

app = q.App("ended")


@app.sharded(slots=4, state="memory")
class Cart(q.Component[str]):
    @q.call
    async def add(self) -> int:
        return 1

    @q.call
    async def wait(self) -> None:
        await asyncio.sleep(60)

    @q.cast
    async def tell(self) -> None: ...

    @q.stream
    async def count(self) -> AsyncIterator[int]:
        yield 1


@app.on("news")
async def hear(text: str) -> None: ...


def open_files() -> set[tuple[str, int]]:
    """Return the descriptors with their inodes, which tell a new file from a closed one with the same number."""
    found = set()
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):  # it has just been closed
            found.add((name, os.fstat(int(name)).st_ino))
    return found


async def first(stream: AsyncIterator[int]) -> int:
    return await anext(stream)


CALLS: dict[str, Callable[[Any, q.Running], Any]] = {
    "call": lambda cart, running: cart.add(),
    "cast": lambda cart, running: cart.tell(),
    "stream": lambda cart, running: first(cart.count()),
    "broadcast": lambda cart, running: running.broadcast("news", "hello"),
}


@pytest.mark.parametrize("is_worker", [False, True], ids=["connect", "run"])
def test_reference_kept_after_the_end_is_refused_and_opens_nothing(is_worker: bool) -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client, name="w1"):
            async with app.run(client, name="w2") if is_worker else app.connect(client) as running:
                cart = Cart.at("anna", timeout=30)
                assert await cart.add() == 1
            before = open_files()
            for name, call in CALLS.items():
                with pytest.raises(
                    ConfigError, match=r"the app ended is no longer running .*`async with app.connect"
                ) as caught:
                    await call(cart, running)
                assert str(caught.value).startswith("Cart 'anna': ") or name == "broadcast"
            assert open_files() <= before  # the collector may close what earlier tests have dropped
            assert await Cart.at("anna").add() == 1, "the other worker continues"

    asyncio.run(asyncio.wait_for(main(), 60))


def test_reference_kept_after_its_event_loop_is_refused() -> None:
    kept: list[Cart] = []

    async def keep() -> None:
        async with quorate.aio.local() as client, app.run(client):
            kept.append(Cart.at("anna"))

    async def call() -> None:
        await kept[0].add()

    asyncio.run(keep())
    with pytest.raises(ConfigError, match="is no longer running"):
        asyncio.run(call())
    with pytest.raises(ConfigError, match="is no longer running"):
        asyncio.run(asyncio.wait_for(asyncio.to_thread(asyncio.run, call()), 60))


def test_calls_in_flight_at_the_end_have_an_outcome() -> None:
    """One waits for its answer, and one for a connection."""

    async def main() -> None:
        silent = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
        port = silent.sockets[0].getsockname()[1]
        async with quorate.aio.local() as client, app.run(client, name="w1"):
            async with app.connect(client) as running:
                cart = Cart.at("a", timeout=30)
                await cart.add()
                waiting = asyncio.ensure_future(cart.wait())
                connecting = asyncio.ensure_future(running.caller._peers.connect("w3", f"127.0.0.1:{port}"))
                peers = running.caller._peers
                while not (any(peer._calls for peer in peers._peers.values()) and peers._opening):
                    await asyncio.sleep(0)
            outcomes = await asyncio.gather(waiting, connecting, return_exceptions=True)
            assert [type(outcome) for outcome in outcomes] == [ConnectionLost, Unreachable]
        silent.close()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_reference_is_refused_in_a_forked_child() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.run(client), app.connect(client):
            cart = Cart.at("anna")
            await cart.add()
            child = os.fork()
            if child == 0:
                code = 1
                try:
                    cart.add().send(None)
                except ConfigError as error:
                    code = 0 if "connect again after the fork" in str(error) else 2
                finally:
                    os._exit(code)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
            assert await cart.add() == 1

    asyncio.run(asyncio.wait_for(main(), 60))


def test_call_explains_that_the_app_has_no_worker_any_more() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, app.connect(client):
            cart = Cart.at("anna", timeout=0.5)
            async with app.run(client):
                assert await Cart.at("anna", timeout=30).add() == 1
            with pytest.raises(Unreachable) as caught:
                await cart.add()
        assert str(caught.value) == (
            "Cart 'anna': no worker of the app ended hosts Cart; see `quorate app status ended`, and start a worker "
            "with `quorate app run MODULE:APP`"
        )

    asyncio.run(asyncio.wait_for(main(), 60))


def test_call_names_labels_that_no_worker_has() -> None:
    labeled = q.App("labeled")

    @labeled.sharded(slots=4, where=["gpu", "ssd"])
    class Model(q.Component[str]):
        @q.call
        async def ask(self) -> None: ...

    async def main() -> None:
        async with quorate.aio.local() as client, labeled.run(client, labels=["ssd"]):
            with pytest.raises(Unreachable, match=r"Model 'a': .* needs .* gpu, .*--label gpu"):
                await Model.at("a", timeout=0.5).ask()

    asyncio.run(asyncio.wait_for(main(), 60))
