"""Workers of an app whose node returns from an older copy of its directory."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path

import pytest

import quorate.app as q
from client.machines import PATIENCE, Machines
from node.clusters import until
from quorate.testing import ProcessCluster

app = q.App("rollbacks")


@app.sharded()
class Counter(q.Component[str]):
    @q.call
    async def add(self) -> int:
        count = await self.state.get(int, default=0) + 1
        await self.state.put(count)
        return count


@app.task
async def double(number: int) -> int:
    return 2 * number


@pytest.mark.slow
@pytest.mark.parametrize("copy_has_workers", [False, True])
def test_workers_join_again_and_forget_the_lost_state(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, copy_has_workers: bool
) -> None:
    async def add() -> set[int]:
        return {await Counter.at(f"k{number}", timeout=PATIENCE).add() for number in range(10)}

    async def main(machines: Machines) -> None:
        if not copy_has_workers:
            machines.take_snapshot()
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(2):
                await stack.enter_async_context(app.run(machines.url))
            if copy_has_workers:
                await asyncio.to_thread(machines.take_snapshot)
            for count in range(1, 50):
                assert await add() == {count}
            await asyncio.to_thread(machines.roll_back)
            assert await asyncio.to_thread(until, lambda: caplog.text.count("client has seen revision") >= 2, PATIENCE)
            assert await add() == {1}
            run = double.at(timeout=PATIENCE)
            await run.aenqueue(2)
            assert await asyncio.wait_for(run.result(), PATIENCE) == 4

    with ProcessCluster(1, directory=tmp_path / "data") as cluster:
        asyncio.run(main(Machines(cluster, tmp_path / "data")))
