"""The compiled path of a run under pytest-benchmark; `python -m bench workflows` measures it beside other systems.

pytest bench/micro/test_runs.py --benchmark-only
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import Any

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from quorate.app.core._core import digest_of_scalars, entry_row, pack_step
from quorate.app.core.records.runs import INPUT, JournalEntry, RunRecord
from quorate.app.state.indexer import Indexer
from quorate.app.state.store import Address
from quorate.app.workflows.operations.checking import offline_runtime
from quorate.app.workflows.replay.loop import RunLoop
from quorate.app.workflows.replay.replay import Replay

STEPS = 1000

app = q.App("micro")


@app.workflow
class Count(q.Workflow[None, None]):
    async def run(self, input: None) -> None:
        for number in range(STEPS):
            await self.echo(number)

    @q.step
    async def echo(self, number: int) -> int:
        return number


@app.workflow
class Short(q.Workflow[int, int]):
    async def run(self, steps: int) -> int:
        return len([await self.echo(number) for number in range(steps)])

    @q.step
    async def echo(self, number: int) -> int:
        return number


def outcome_of(number: int) -> JournalEntry:
    encode = msgspec.msgpack.encode
    return JournalEntry(
        "step", "echo", 1.0, "test_runs.py:29", digest_of_scalars((number,)), encode((number,)), position=number + 1,
        ended=2.0, value=encode(number), attempts=1,
    )  # fmt: skip


def test_pack_a_step(benchmark: Any) -> None:
    assert benchmark(pack_step, "echo#1", outcome_of(0), "test_runs.py:28", True) is not None


def test_run_a_callback_in_the_loop_of_a_run(benchmark: Any) -> None:
    async def measure() -> None:
        loop = RunLoop(asyncio.get_running_loop(), print, asyncio.TimerHandle, 0)  # type: ignore[abstract]

        def run() -> None:
            loop.call_soon(int)
            loop.drain()

        benchmark(run)

    asyncio.run(measure())


def test_replay_1000_steps(benchmark: Any) -> None:
    program = Count.__quorate__.cls.__quorate_program__
    record = RunRecord("0" * 24, version=2, status="running", started=1.0, digest=b"", epoch=1)
    entries = {f"echo#{number + 1}": outcome_of(number) for number in range(STEPS)}
    input = JournalEntry("input", INPUT, 1.0, value=b"\xc0")

    async def measure() -> None:
        def replay() -> None:
            run = Replay(program, "run", record, runtime, {})
            for _ in run.replay(input, entries):
                pass
            assert run.ending is not None
            run.unload()

        runtime = offline_runtime(program.extensions)
        benchmark(replay)

    asyncio.run(measure())


def test_name_the_row_of_a_reminder(benchmark: Any) -> None:
    row = benchmark(entry_row, Address("Count", 17, b"order-17"), "reminder", b"quorate.timer")
    assert row == b"reminders/Count/17/quorate.timer/order-17"


def test_index_the_record_of_a_run(benchmark: Any) -> None:
    record = RunRecord("0" * 24, version=2, status="running", started=1.0, digest=b"", epoch=1)
    benchmark(Indexer(Count.__quorate__).check, 1, (msgspec.Raw(msgspec.msgpack.encode(record)),), "run", record)


@pytest.mark.parametrize("steps", [0, 3, 10])
def test_drive_64_runs_with_an_embedded_node(benchmark: Any, steps: int) -> None:
    async def start() -> None:
        client = await stack.enter_async_context(quorate.aio.local())
        await stack.enter_async_context(app.run(client, ttl=600))

    async def execute() -> list[int]:
        return await asyncio.gather(*(Short.at(str(next(ids)), timeout=60).execute(steps) for _ in range(64)))

    ids, stack = itertools.count(), contextlib.AsyncExitStack()
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        loop.run_until_complete(start())
        try:
            assert benchmark(lambda: loop.run_until_complete(execute())) == [steps] * 64
        finally:
            loop.run_until_complete(stack.aclose())
