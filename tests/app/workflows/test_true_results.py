"""What ``result()`` says is true of the run that has the id."""

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import DAY, World
from app.support.event_loop import in_event_loop
from quorate import RequestTimeout
from quorate.app.core.records.format import FORMAT
from quorate.app.workflows.machine import requests
from quorate.testing import run_app


@pytest.mark.parametrize(("format", "last"), [(FORMAT, "second"), (0, "first")])
@pytest.mark.parametrize("replays", [False, True])
@in_event_loop
async def test_repeated_result_asks_for_the_id_again(format, last, replays, monkeypatch):
    """An old run, whose record names no format, keeps its rule."""
    monkeypatch.setattr(requests, "FORMAT", format)
    world = World()

    async def echo(self, input):
        return input

    async def ask_three_times(self, input):
        results = []
        for _ in range(3):
            await self.go.wait()
            results.append(await world.Flow.at("other").result())
        return results

    async with run_app(world.app, replay=replays) as world.rig:
        await world.run(echo, "other", "first")
        run = await world.run(ask_three_times)
        for _ in range(2):  # the second time, the id is unused
            await run.signal(world.Flow.go, None)
            await world.rig.clock.advance(2 * DAY)
        await world.run(echo, "other", "second")
        await run.signal(world.Flow.go, None)
        assert await run.result() == ["first", "first", last]


@pytest.mark.parametrize("pause", [1, DAY])
@in_event_loop
async def test_timeout_names_the_error_of_a_task_that_keeps_failing(pause):
    app = q.App("mail")

    @app.task(retry=q.Retry(pause=pause, pause_max=pause))
    def send() -> None:
        raise OSError("no server")

    async with run_app(app) as rig:
        run = await send.start()
        await rig.clock.advance(pause / 2)
        with pytest.raises(RequestTimeout, match="retrying send, whose last attempt failed with OSError: no server"):
            await run.result(timeout=0)
