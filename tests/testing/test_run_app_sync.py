"""``run_app_sync``. tests/app/django uses it with the ORM."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest

import quorate.app as q
from quorate.errors import CallFailed, ConfigError, InvalidArgument
from quorate.testing import run_app_sync

START = datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture
def app():
    return q.App("sync")


def test_test_calls_waits_and_moves_the_clock_without_an_event_loop(app):
    @app.task
    def greet(name: str, *, word: str = q.resource()) -> str:
        return f"{word}, {name}, at {q.now():%H:%M}"

    with run_app_sync(app, provide={"word": "Hello"}, start=START) as rig:
        assert asyncio._get_running_loop() is None
        run = rig.call(greet.at(after=3600).start("Anna"))
        rig.settle()
        assert [status.status for status in rig.iterate(app.runs(greet))] == ["queued"]
        rig.call(rig.aio.crash(run))
        rig.advance(timedelta(hours=2))
        assert q.now() == START + timedelta(hours=2)
        assert rig.call(run.result()) == "Hello, Anna, at 01:00"
        with pytest.raises(q.NoSuchRun):
            rig.call(greet.at("absent").status())


def test_error_of_the_test_stops_the_app_and_its_thread(app):
    events = []

    @app.lifespan
    def resources():
        yield
        events.append("closed")

    with pytest.raises(ZeroDivisionError), run_app_sync(app) as rig:
        raise ZeroDivisionError
    assert events == ["closed"]
    assert "quorate.testing" not in [thread.name for thread in threading.enumerate()]
    with pytest.raises(ConfigError, match="inside `with run_app_sync"):
        rig.settle()


def test_errors_of_the_start_and_of_the_stop_reach_the_test(app):
    with pytest.raises(InvalidArgument, match="workers=0"), run_app_sync(app, workers=0):
        pytest.fail("it has started")

    @app.lifespan
    def resources():
        yield
        raise OSError("full")

    with pytest.raises(CallFailed, match="full"), run_app_sync(app):
        pass


def test_call_from_the_loop_of_the_app_is_refused_instead_of_blocking_it(app):
    async def settle():
        rig.settle()

    with run_app_sync(app) as rig, pytest.raises(ConfigError, match="use `await`"):
        rig.call(settle())
