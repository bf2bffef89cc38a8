"""An execute() takes one request with middleware too, which still sees ``result`` and decides about it."""

import asyncio

import pytest

import quorate.app as q
from app.support.apps.scripted_workflow_app import Declined, in_world
from app.support.fault_rig import PATIENCE, until
from quorate import CallFailed
from quorate.app.workflows import handle
from quorate.app.workflows.operations import answers

pytestmark = pytest.mark.portable


@pytest.fixture(autouse=True)
def _patient_answers(monkeypatch):
    monkeypatch.setattr(answers, "HOLD_SECONDS", PATIENCE)


def wrap_result(world, function):
    """Let a function be the middleware of ``result``, and return the handle of a run with one step."""
    world.app.middleware(lambda call, proceed: function(call, proceed) if call.method == "result" else proceed())
    world.scripts["run"] = lambda self, input: self.do("a")
    return world.Flow.at("run", timeout=PATIENCE)


def requests_of(world):
    return world.rig.running.host.environment.problems.outcomes["Flow"].total


@pytest.mark.parametrize("waits", [False, True])
@in_world
async def test_middleware_and_metrics_see_the_result_of_one_request(world, waits):
    async def note(call, proceed):
        if waits:
            await asyncio.sleep(0)
        with q.headers() as headers:
            seen.append((call.kind, call.component, call.key, dict(call.headers), dict(headers)))
        await proceed()

    seen, statistics, run = [], world.app.statistics(), wrap_result(world, note)
    for user in "anna", "ben":  # the second one finds the run ended
        with q.headers(user=user):
            assert await run.execute(None) == "A"
        assert seen.pop() == ("stream", "Flow", "run", {"user": user}, {"user": user})
        await until(lambda: not world.rig.running.host.activations())
    assert (seen, requests_of(world)) == ([], 2)
    counts = {labels[1:]: sum(histogram.counts) for labels, histogram in statistics.calls.items()}
    assert counts == {("start", "ok"): 2, ("do", "ok"): 1, ("result", "ok"): 2}


@pytest.mark.parametrize(("error", "raised"), [(Declined(403), Declined), (PermissionError("no"), CallFailed)])
@in_world
async def test_middleware_refuses_the_result_of_execute(world, error, raised):
    async def refuse(call, proceed):
        refusals.append(call)
        raise error

    refusals, run = [], wrap_result(world, refuse)
    errors = []
    for request in run.execute, run.execute, lambda _: run.result():
        with pytest.raises(raised) as caught:
            await request(None)
        errors.append(str(caught.value))
    assert (len(refusals), len(set(errors)), world.log) == (3, 1, ["a"])


@pytest.mark.parametrize("trouble", ["skips", "hangs", "is deactivated"])
@in_world
async def test_caller_asks_for_the_result_that_middleware_has_not_released(world, trouble):
    async def fail_once(call, proceed):
        tasks.append(asyncio.current_task())
        if len(tasks) > 1:
            await proceed()
        elif trouble != "skips":
            await world.gates["middleware"].wait()

    tasks = []
    result = asyncio.ensure_future(wrap_result(world, fail_once).execute(None))
    if trouble != "skips":
        await world.gates["middleware"].reached()
        host = world.rig.running.host
        if trouble == "hangs":
            [held] = [one for one in host.environment.deadlines._waiting if isinstance(one, answers.HeldAnswer)]
            host.environment.deadlines.move(held, 0.0)
        else:
            host.activations()[0].fail()
        await until(tasks[0].done)
    assert (await result, len(tasks), requests_of(world)) == ("A", 2, 2)


@in_world
async def test_execute_waits_for_middleware_that_is_slower_than_one_poll(world, monkeypatch):
    async def check_slowly(call, proceed):
        await asyncio.sleep(10 * handle.PAUSE_SECONDS)
        await proceed()

    monkeypatch.setattr(answers, "HOLD_SECONDS", 0.0)
    monkeypatch.setattr(handle, "REPLY_MARGIN_SECONDS", handle.PAUSE_SECONDS)
    assert await wrap_result(world, check_slowly).execute(None, timeout=PATIENCE) == "A"
