"""Workers as `quorate app run` starts them: with labels, with uvloop, and with a component whose activation hangs."""

from __future__ import annotations

import asyncio
import functools
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack

import pytest

from app.support.apps.label_app import Model, Page, app
from app.support.paths import APPS
from cli.running import PATIENCE, Command
from quorate import Overloaded, Unreachable
from quorate.app.admin import operations
from quorate.app.model.definition import Definition
from quorate.app.runtime.host import ACTIVATING_MAX

KEYS = [f"key-{number}" for number in range(40)]


@pytest.fixture
def run(url: str) -> Iterator[Callable[..., Command]]:
    """``run("w1", "--label=gpu")``: a worker that is ready; it is killed at the end of the test."""
    with ExitStack() as stack:

        def start(name: str, *options: str, **environment: str) -> Command:
            words = "app", "run", "label_app:app", f"--url={url}", f"--name={name}", *options
            command = Command(*words, cwd=APPS, **environment)
            stack.enter_context(command)
            command.line("worker started")
            return command

        yield start


async def in_thread(function: Callable[..., object], *arguments: object) -> object:
    return await asyncio.get_running_loop().run_in_executor(None, functools.partial(function, *arguments))


def play(url: str, scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        async with app.connect(url):
            await scenario()

    asyncio.run(asyncio.wait_for(main(), 2 * PATIENCE))


async def workers_of(component: type[Model] | type[Page]) -> set[str]:
    """Return the workers that answer for these keys."""
    places = await asyncio.gather(*(component.at(key, timeout=PATIENCE).where() for key in KEYS))
    return {worker for worker, _ in places}


async def spread(component: type[Model] | type[Page], workers: set[str]) -> None:
    while await workers_of(component) != workers:
        await app.running.watcher.change(0.1)


def test_component_with_labels_runs_only_on_workers_that_have_them(url: str, run: Callable[..., Command]) -> None:
    run("plain")
    first = run("first", "--label=ssd", "--label=gpu")

    async def scenario() -> None:
        await spread(Page, {"plain", "first"})
        assert await workers_of(Model) == {"first"}
        assert await in_thread(first.end, signal.SIGTERM) == 0
        with pytest.raises(
            Unreachable, match=r"Model needs a worker with the labels gpu.*`quorate app run MODULE:APP --label gpu`"
        ):
            await Model.at("a", timeout=0.5).where()
        assert await workers_of(Page) == {"plain"}
        await in_thread(run, "second", "--label=gpu")
        assert await workers_of(Model) == {"second"}

    play(url, scenario)


def test_workers_with_uvloop_and_with_asyncio_share_an_app(url: str, run: Callable[..., Command]) -> None:
    pytest.importorskip("uvloop")
    command = run("uvloop")

    async def scenario() -> None:
        async with app.run(url, name="asyncio"):  # this process
            await spread(Page, {"uvloop", "asyncio"})
            for key in KEYS:
                worker, loop = await Page.at(key).where()
                assert loop == worker
            assert await asyncio.gather(*(Page.at(key).visit() for key in KEYS)) == [1] * len(KEYS)
            assert await in_thread(command.end, signal.SIGTERM) == 0
            assert await workers_of(Page) == {"asyncio"}
            assert await asyncio.gather(*(Page.at(key).visit() for key in KEYS)) == [2] * len(KEYS)
            again = await in_thread(run, "uvloop")
            assert isinstance(again, Command)
            await spread(Page, {"uvloop", "asyncio"})
        assert await workers_of(Page) == {"uvloop"}
        assert await asyncio.gather(*(Page.at(key).visit() for key in KEYS)) == [3] * len(KEYS)
        assert await in_thread(again.end, signal.SIGTERM) == 0

    play(url, scenario)


def test_activation_that_never_returns_holds_up_nothing_else(url: str, run: Callable[..., Command]) -> None:
    first = run("first", WIDE_MARGIN="1")

    async def scenario() -> None:
        assert await Page.at("anna", timeout=PATIENCE).visit() == 1
        stuck = [f"stuck-{number}" for number in range(ACTIVATING_MAX + 10)]
        calls = [asyncio.ensure_future(Page.at(key, timeout=5.0).visit()) for key in stuck]
        await asyncio.sleep(0)  # all of them are sent
        assert await Page.at("bert", timeout=20.0).visit() == 1, "before the others are given up"
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert [outcome for outcome in outcomes if not isinstance(outcome, Overloaded)] == []

        second = run("second", WIDE_MARGIN="1")
        definition = Page.__quorate__
        assert isinstance(definition, Definition)
        slot = definition.slot_of(b"stuck-0")
        running = app.running
        while "second" not in running.watcher.table.plans["Page"]:
            assert await running.watcher.change(PATIENCE)
        await operations.move(running.client, running.watcher.table, "Page", slot, "second")
        while (claim := running.watcher.table.claim("Page", slot)) is None or claim.worker != "second":
            assert await running.watcher.change(PATIENCE)
        assert await in_thread(first.end, signal.SIGTERM) == 0
        assert await Page.at("anna", timeout=PATIENCE).visit() == 2
        with pytest.raises(Overloaded, match="being activated"):
            await Page.at("stuck-0", timeout=5.0).visit()
        assert await in_thread(second.end, signal.SIGTERM) == 0

    play(url, scenario)
