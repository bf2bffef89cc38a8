"""While two versions of an app run, the worker that stores a task need not understand it."""

import contextlib
import types

import pytest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, Gate, until
from quorate.testing._app_workers import crash_instance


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
    """Start a task of the new version, give it to an owner of the old version, and let a new worker execute it."""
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

    async with quorate.aio.local() as client, app.connect(client), contextlib.AsyncExitStack() as stack:
        run = work.at("one", timeout=PATIENCE)
        async with app.run(client, name="first"):
            await run.start(plan)
        owner = await stack.enter_async_context(old_app(old_argument_type).run(client, name="old", queues=["default"]))
        await until(lambda: len(owner.host.owned))
        await stack.enter_async_context((executor_app or app).run(client, name="new", labels=["new"]))
        yield types.SimpleNamespace(run=run, owner=owner, gate=gate, attempts=attempts)
        await until(lambda: len(owner.host.owned))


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
async def test_older_owner_loads_a_task_that_a_newer_worker_executes():
    async with two_versions(int, "wait") as trial:
        await trial.gate.reached()
        await crash_instance(trial.owner.host, trial.owner.host.owned["work", 0].activations[b"one"])
        assert await status_of(trial.run) == "running"
        trial.gate.open()
        assert (await trial.run.result(timeout=PATIENCE), trial.attempts) == ("done", [1])


@in_event_loop
async def test_cancel_passes_through_an_older_owner():
    async with two_versions(int, "wait") as trial:
        await trial.gate.reached()
        await trial.run.cancel()
        await until(lambda: status_of(trial.run), "canceled")
        assert trial.gate.cancellations == 1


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
