"""While two versions of an app run, the worker that serves requests to a task need not understand it."""

import contextlib
import types

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, until


class Declined(Exception):
    pass


def old_app(argument_type):
    app = q.App("shop")

    @app.task(queue=app.queue("jobs"), retry=q.Retry(attempts=2, pause=0))
    async def work(plan: argument_type) -> int:
        raise AssertionError("this version executes nothing")

    return app


@contextlib.asynccontextmanager
async def two_versions(old_argument_type, plan, executor_app=None, **options):
    """Start a task of the new version, and let a new worker execute it beside an old one."""
    app, gate, attempts = q.App("shop"), Gate(), []
    queue = app.queue("jobs")
    app.error(Declined)

    @app.task(queue=queue, retry=q.Retry(attempts=2, pause=0), where=["new"], **options)
    async def work(plan: str) -> str:
        attempts.append(q.attempt())
        if plan == "wait":
            await gate.wait()
        if plan == "decline":
            raise Declined("no")
        if plan == "fail" or (plan == "flaky" and len(attempts) == 1):
            raise OSError("down")
        return "done"

    async with quorate.aio.local() as client, app.connect(client) as caller, contextlib.AsyncExitStack() as stack:
        run = work.at("one", timeout=PATIENCE)
        async with app.run(client, name="first"):
            await run.start(plan)
        await stack.enter_async_context(old_app(old_argument_type).run(client, name="old", queues=["default"]))
        new = await stack.enter_async_context((executor_app or app).run(client, name="new", labels=["new"]))
        await until(lambda: "new" in caller.watcher.table.workers)
        caller.caller._servers.avoid(new.name)
        yield types.SimpleNamespace(run=run, gate=gate, attempts=attempts)


async def status_of(run):
    return (await run.status()).status


either_misfit = pytest.mark.parametrize("old_argument_type", [int, str], ids=["arguments", "result"])


@either_misfit
@pytest.mark.parametrize(("plan", "attempts"), [("succeed", [1]), ("flaky", [1, 2])])
@in_event_loop
async def test_task_ends_with_the_result_of_a_newer_worker(old_argument_type, plan, attempts):
    async with two_versions(old_argument_type, plan) as trial:
        await until(lambda: status_of(trial.run), "completed")
        assert (await trial.run.result(), trial.attempts) == ("done", attempts)


@either_misfit
@pytest.mark.parametrize(("plan", "error"), [("decline", Declined), ("fail", q.StepFailed)])
@in_event_loop
async def test_task_ends_with_the_error_of_a_newer_worker(old_argument_type, plan, error):
    async with two_versions(old_argument_type, plan) as trial:
        await until(lambda: status_of(trial.run), "failed")
        with pytest.raises(error):
            await trial.run.result()


@in_event_loop
async def test_cancel_passes_through_an_older_worker():
    async with two_versions(int, "wait") as trial:
        await trial.gate.reached()
        await trial.run.cancel()
        await until(lambda: status_of(trial.run), "canceled")
        assert trial.gate.cancellations == 1


@in_event_loop
async def test_start_goes_to_a_worker_with_the_callers_parameters():
    app = q.App("shop")

    @app.task(queue=app.queue("jobs"))
    async def work(plan: str, urgent: bool = False) -> bool:
        return urgent

    async with quorate.aio.local() as client, contextlib.AsyncExitStack() as stack:
        for number in range(3):
            await stack.enter_async_context(old_app(str).run(client, name=f"old{number}", queues=["default"]))
        async with app.run(client), app.connect(client):
            assert await work.at(timeout=PATIENCE).execute("now", urgent=True) is True


@in_event_loop
async def test_task_is_stuck_if_its_executor_says_so():
    async with two_versions(int, "fail", on_exhausted="stuck") as trial:
        await until(lambda: status_of(trial.run), "stuck")
        assert "failed after 2 attempts" in (await trial.run.status()).reason


@in_event_loop
async def test_task_is_stuck_if_neither_worker_understands_its_arguments():
    async with two_versions(int, "succeed", old_app(int)) as trial:
        await until(lambda: status_of(trial.run), "stuck")
        assert "does not fit" in (await trial.run.status()).reason
