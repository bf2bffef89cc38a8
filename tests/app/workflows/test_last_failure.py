"""Which errors are retried, what a run keeps of its failures, and what an error tracker gets."""

import asyncio
import contextlib
import logging

import pytest
import sentry_sdk
from fastapi import FastAPI
from sentry_sdk.integrations.dedupe import DedupeIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

import quorate.aio
import quorate.app as q
from app.support.apps.failing_app import PLACES, Steps, app, async_task, start
from app.support.apps.http_app import allow_all
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.web import serve
from quorate import ConfigError, InvalidArgument
from quorate.app.http import router
from quorate.app.values.tracebacks import TRACEBACK_BYTES_MAX, format_traceback
from quorate.app.workflows.operations.control import RunControl
from quorate.testing import run_app


@pytest.fixture(autouse=True)
def isolate_sentry():
    """Without an initialized SDK, attempts share the scope of the process, and leave their tags to later tests."""
    with sentry_sdk.isolation_scope():
        yield


@pytest.fixture
def events(request):
    """The events that Sentry's SDK sends. The parameter is the level from which it makes events of log records."""

    class Transport(sentry_sdk.Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    events = []
    with sentry_sdk.isolation_scope():
        sentry_sdk.init(
            "http://key@localhost/1", transport=Transport, default_integrations=False,
            integrations=[LoggingIntegration(event_level=getattr(request, "param", None)), DedupeIntegration()],
        )  # fmt: skip
        yield events
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)


async def report_of(running, run):
    control = RunControl(running.app.name, running.caller, running.watcher.table, PATIENCE)
    return await control.report(run.definition.name, run.id)


async def fail(rig, place, how):
    run = await start(place, how, how)
    with contextlib.suppress(Exception):
        await run.result(timeout=PATIENCE)
    report = await report_of(rig.running, run)
    assert report.status.status == "failed"
    return report


async def has_status(run, status):
    return (await run.status()).status == status


def describe_frames(event):
    """Return the functions in the traceback of an event, or the text of a child's traceback."""
    first = event["exception"]["values"][0]
    return [frame["function"] for frame in first.get("stacktrace", {}).get("frames", ())] or first["value"]


@pytest.mark.parametrize(
    ("place", "events"), [*((place, None) for place in PLACES), ("plain_task", logging.ERROR)], indirect=["events"]
)
@in_event_loop
async def test_last_failure_is_kept_and_reported_once(place, events):
    cases = [("covered", 2, "ConnectionError"), ("other", 1, "ValueError"), ("give up", 1, "GiveUp")]
    async with run_app(app) as rig:
        for how, attempts, name in cases:
            report = await fail(rig, place, how)
            [step], [event] = report.steps, events
            assert [failure.worker for failure in step.failures] == attempts * [rig.running.name]
            assert report.traceback.splitlines()[1].endswith(f"in {place}")  # and not in Quorate
            assert "raise classes[how]" in report.traceback
            assert report.traceback.endswith(f"{name}: attempt {attempts}\n")
            assert f"{how!r} gives up: {place} failed after {attempts} attempt" in event["logentry"]["formatted"]
            assert (event["extra"]["workflow"], event["extra"]["run_id"]) == (report.status.workflow, how)
            assert (event["user"], event["tags"]) == ({"id": f"user {attempts}"}, {f"attempt{attempts}": how})
            assert (event["level"], event["exception"]["values"][-1]["type"]) == ("error", name)
            assert place in describe_frames(event)
            events.clear()
        assert ((await fail(rig, place, "declared")).traceback, events) == ("", [])
        traceback = (await fail(rig, place, "secret")).traceback
        assert "LookupError: {'user': 'anna'}" in traceback
        assert "hsif" not in traceback


@pytest.mark.parametrize("events", [None, logging.ERROR], indirect=True)
@in_event_loop
async def test_each_kind_of_last_failure_is_one_event_for_each_run(events):
    app, shared_error = q.App("kinds"), OSError("the error of a future that many tasks await")
    once = {"retry": q.Retry(attempts=1)}

    @app.task(**once)
    async def shared() -> None:
        raise shared_error

    @app.task(**once)
    def wordy() -> None:
        raise OSError("a" * 100_000)

    @app.task(timeout=0.01, **once)
    async def late() -> None:
        await asyncio.Event().wait()

    @app.task(on_exhausted="stuck", **once)
    def exhausted() -> None:
        raise SystemExit

    @app.task(**once)
    async def misfit() -> int:
        return "one"

    @app.task(**once)
    async def large() -> bytes:
        return bytes(5 << 20)

    runs = [(task, id) for task in (exhausted, large, late, misfit, shared, wordy) for id in "ab"]
    async with run_app(app, workers=1) as rig:
        for task, id in runs:
            await task.at(id, timeout=PATIENCE).start()
        await rig.settle()
    reported = sorted((event["extra"]["workflow"], event["extra"]["run_id"]) for event in events)
    assert reported == [(task.__name__, id) for task, id in runs]


@in_event_loop
async def test_dead_child_is_retried_whatever_the_policy_covers(events):
    async with run_app(app) as rig:
        assert "failed after 2 attempts: ProcessDied" in (await fail(rig, "child", "exit")).error
    assert len(events) == 1


@in_event_loop
async def test_attempt_in_another_worker_keeps_its_worker_and_traceback(events):
    app = q.App("split")
    queue = app.queue("pdf")

    @app.task(queue=queue, retry=q.Retry(attempts=2, pause=0))
    async def render() -> None:
        raise OSError("no font")

    async with quorate.aio.local() as client, app.run(client, name="owner", queues=["default"]) as owner:
        run = await render.at(timeout=PATIENCE).start()
        async with app.run(client, name="executor"):
            with pytest.raises(q.StepFailed):
                await run.result(timeout=PATIENCE)
        report = await report_of(owner, run)
    assert [failure.worker for failure in report.steps[0].failures] == ["executor", "executor"]
    assert 'raise OSError("no font")' in report.traceback
    assert len(events) == 1


@in_event_loop
async def test_router_shows_neither_traceback_nor_worker():
    api = FastAPI()
    api.include_router(router(app, expose=[async_task, Steps], authorize=allow_all))
    async with quorate.aio.local() as client, app.run(client, name="berlin"), serve(api, "") as web:
        stuck = await start("bug", "typo", "a")
        await start("async_task", "covered", "a")
        await until(lambda: has_status(stuck, "stuck"), True)
        paths = ["/async_task/a/result", "/async_task/a", "/Steps/a"]
        answers = "".join([(await web.get(path)).text for path in paths])
    assert '"failed"' in answers
    assert '"stuck"' in answers
    assert [word for word in ("Traceback", "raise ", "berlin") if word in answers] == []


@in_event_loop
async def test_flood_of_failures_loses_no_error(caplog):
    async with run_app(app) as rig:
        for number in range(40):
            await start("async_task", "covered", str(number))
        await rig.settle()
    errors = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert sorted(int(record.run_id) for record in errors if record.exc_info) == list(range(40))
    assert sum("attempt 1" in record.message for record in caplog.records if record.levelno == logging.WARNING) == 40


@in_event_loop
async def test_stuck_run_is_reported_once_and_keeps_its_traceback(events, caplog):
    async with run_app(app, workers=1) as rig:
        run = await start("bug", "typo", "a")
        await rig.settle()
        await rig.kill(rig.workers[0])
        await rig.start_worker()
        await until(lambda: caplog.text.count("Steps 'a' is stuck at"), 2)
        assert [describe_frames(event)[-1] for event in events] == ["bug"]
        assert (await report_of(rig.running, run)).traceback.endswith("raise LookupError(how)\nLookupError: typo\n")
        await run.cancel()
        await run.resume()
        await rig.settle()
        assert (await run.status()).status == "canceled"
        assert (await report_of(rig.running, run)).traceback == ""

        run = await start("insist", "covered", "b")
        await rig.settle()
        assert [describe_frames(event)[-1] for event in events] == ["bug", "fail"]
        report = await report_of(rig.running, run)
        assert (report.status.status, report.traceback.splitlines()[-1]) == ("stuck", "ConnectionError: attempt 2")


@pytest.mark.parametrize(("on", "attempts"), [(TimeoutError, 2), (KeyError, 1)])
@in_event_loop
async def test_timeout_is_a_timeout_error_that_shows_where_the_code_has_waited(on, attempts):
    app = q.App("slow")

    @app.task(timeout=0.01, retry=q.Retry(attempts=2, pause=0, on=on))
    async def wait() -> None:
        await asyncio.Event().wait()

    async with run_app(app) as rig:
        with pytest.raises(q.StepFailed, match=rf"after {attempts} attempts?: TimeoutError: .* than 0.01 s$"):
            await wait.at("a").execute()
        assert "await asyncio.Event().wait()" in (await report_of(rig.running, wait.at("a").run)).traceback


def test_traceback_is_bounded_and_keeps_its_end():
    def recurse(error):
        try:
            recurse(error)
        except RecursionError:
            raise ValueError("ü\udc80" * 100_000) from error

    error = None
    for _ in range(20):
        with pytest.raises(ValueError, match="ü") as caught:
            recurse(error)
        error = caught.value
    text = format_traceback(error, app.extensions.exceptions)
    assert len(text.encode()) <= TRACEBACK_BYTES_MAX
    assert text.startswith("[the beginning is left out]")
    assert "earlier calls]" in text
    assert text.splitlines()[-1].startswith("ValueError: ü\\udc80")


def test_group_is_retried_if_all_its_errors_are_covered():
    group = ExceptionGroup
    covered, mixed = group("", [OSError(), group("", [TimeoutError()])]), group("", [OSError(), KeyError("order")])
    assert [q.Retry(on=OSError).covers(error) for error in (covered, mixed)] == [True, False]
    assert format_traceback(mixed, app.extensions.exceptions).endswith("2 of 2 in that group:\n\nKeyError: 'order'\n")


@pytest.mark.parametrize("on", ["OSError", OSError(), [OSError, None], int, 5, [(OSError,)]], ids=repr)
def test_on_takes_only_exception_classes(on):
    with pytest.raises(InvalidArgument, match="in on=: expected an exception class"):
        q.Retry(on=on)


def test_messages_and_calls_of_runs_refuse_on():
    with pytest.raises(ConfigError, match=r"Retry\(on=\) applies only to steps and tasks"):
        q.call(idempotent=True, retry=q.Retry(on=OSError))
