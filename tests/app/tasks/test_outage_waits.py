"""What ends the wait of an attempt's request. backends/test_chained_tasks.py has the requests that outlast outages."""

import asyncio
import importlib
import types
from unittest import mock

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from quorate.app.common.durations import DefaultTimeout
from quorate.errors import AccessDenied, ConnectionLost, NoQuorum, QuorateError, RequestTimeout
from quorate.testing import ProcessCluster, run_app

SHORT = DefaultTimeout(0.5)


@pytest.fixture
def app():
    return q.App("waits")


def fail_writes(app, errors):
    """Let each write of ``enqueue`` raise the next of these errors, if there is one. Return the rows of all writes."""
    writes = []

    def store(rows, timeout):
        writes.append(rows)
        if (error := next(errors, None)) is not None:
            raise error
        return ()

    app._enqueuer.substitute = types.SimpleNamespace(store=store)
    return writes


def stored_before(error, count):
    error.stored = count
    return error


def declare_chain(app, request):
    """Return a task that passes another task to ``request``, and returns its result or the name of its error."""

    @app.task
    def second(number: int) -> None: ...

    @app.task
    def first() -> str:
        try:
            return str(request(second))
        except QuorateError as error:
            return f"{type(error).__name__} after {error.stored}"

    return first


@in_event_loop
async def test_slow_method_is_not_an_outage(app):
    @app.sharded(slots=1)
    class Slow(q.Component[str]):
        @q.read
        async def look(self) -> None:
            await asyncio.Future()

    @app.task
    async def ask() -> bool:
        [error] = await asyncio.gather(Slow.at("a", timeout=SHORT).look(), return_exceptions=True)
        return isinstance(error, RequestTimeout)

    async with run_app(app):
        assert await (await ask.start()).result(timeout=PATIENCE)


@in_event_loop
async def test_cancel_ends_the_wait_of_a_thread(app):
    first = declare_chain(app, lambda second: second.enqueue(1))
    async with run_app(app):
        writes = fail_writes(app, iter(lambda: NoQuorum("no leader"), None))
        run = await first.start()
        await until(lambda: len(writes) > 1)
        await run.cancel()
        with pytest.raises(q.Canceled):
            await run.result(timeout=PATIENCE)


@in_event_loop
async def test_only_the_rows_that_may_be_missing_are_written_again(app):
    first = declare_chain(app, lambda second: second.enqueue_many([(1,), (2,), (3,)]))
    async with run_app(app):
        writes = fail_writes(app, iter([stored_before(ConnectionLost("no answer"), 2)]))
        assert await first.execute() == "3"
    assert writes[1:] == [writes[0][2:]]


@in_event_loop
async def test_refusal_does_not_hide_that_an_earlier_write_may_be_stored(app):
    first = declare_chain(app, lambda second: second.enqueue_many([(1,), (2,), (3,)]))
    async with run_app(app):
        fail_writes(app, iter([stored_before(ConnectionLost("no answer"), 1), stored_before(AccessDenied("no"), 1)]))
        assert await first.execute() == "ConnectionLost after 2"


@pytest.mark.parametrize(("count", "expected"), [(0, "AccessDenied after 0"), (2, "Indeterminate after 2")])
@in_event_loop
async def test_refusal_is_not_happened_only_if_no_task_is_stored(app, count, expected):
    first = declare_chain(app, lambda second: second.enqueue_many([(1,), (2,), (3,)]))
    async with run_app(app):
        fail_writes(app, iter([stored_before(AccessDenied("no"), count)]))
        assert await first.execute() == expected


@pytest.mark.parametrize("task", ["in_thread", "in_child"])
@pytest.mark.parametrize(("begin", "end"), [("kill", "restart"), ("pause", "resume")])
@in_event_loop
async def test_enqueue_that_times_out_in_an_outage_uses_up_no_attempt(task, begin, end, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(APPS)
    code = importlib.import_module("impatient_app")
    with ProcessCluster(1) as cluster:
        async with code.app.run(cluster.url, processes=1, ttl=PATIENCE):
            with pytest.raises(QuorateError, match="raised by the task itself"):
                await (await code.pretend_outage.at(timeout=PATIENCE).start()).result(timeout=PATIENCE)
            run = await getattr(code, task).at(timeout=PATIENCE).start(str(tmp_path))
            await until((tmp_path / "began").exists)
            getattr(cluster, begin)("a")
            (tmp_path / "go").touch()
            await until((tmp_path / "tried").exists)
            getattr(cluster, end)("a")
            assert await run.result(timeout=PATIENCE)


@pytest.mark.parametrize("service", ["database", "workers"])
@in_event_loop
async def test_request_of_django_waits_in_a_thread_but_not_on_the_loop(app, service):
    db = pytest.importorskip("django.db")
    outages = importlib.import_module("quorate.app.django.outages")
    connection = mock.Mock(vendor="postgresql", in_atomic_block=False, autocommit=True)

    def ask():
        try:
            if service == "database":
                return outages.wait_for_database(connection, mock.Mock(side_effect=[db.OperationalError, "waited"]))
            return outages.wait_for_workers(mock.Mock(side_effect=[NoQuorum("no leader"), "waited"]), lambda: False)
        except db.OperationalError, NoQuorum:
            return "raised"

    @app.task
    async def ask_twice() -> list[str]:
        return [ask(), await asyncio.to_thread(ask)]

    async with run_app(app):
        assert await (await ask_twice.start()).result(timeout=PATIENCE) == ["raised", "waited"]
