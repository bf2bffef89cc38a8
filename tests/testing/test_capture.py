"""``capture`` lists the tasks that are enqueued or started in any way, without a cluster."""

import asyncio
import collections
import contextlib
import os
import sqlite3
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pydantic
import pytest
import sqlalchemy
from asyncpg.protocol.protocol import _create_record
from sqlalchemy.ext.asyncio import create_async_engine

import quorate.app as q
from quorate import ConfigError, InvalidArgument, LimitExceeded
from quorate.testing import CapturedTask, capture, run_app, run_app_sync, run_inline

app = q.App("captured")
shop = app.database("shop")


@app.task(queue=app.queue("mail"))
def greet(name: str, times: int = 1) -> None:
    raise RuntimeError("the task has run")


def in_thread(target, name):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(target.enqueue, name).result()


def send_sync(target, name):
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).begin() as connection:
        return shop.send_sync(connection, target.start, name)


async def send(target, name):
    engine = create_async_engine("sqlite+aiosqlite://")
    try:
        async with engine.begin() as connection:
            await shop.send(connection, target.start, name)
    finally:
        await engine.dispose()


WAYS = {
    "enqueue": lambda target, name: target.enqueue(name=name),
    "aenqueue": lambda target, name: asyncio.run(target.aenqueue(name)),
    "enqueue_many": lambda target, name: target.enqueue_many([(name,)]),
    "aenqueue_many": lambda target, name: asyncio.run(target.aenqueue_many([(name,)])),
    "start": lambda target, name: asyncio.run(target.start(name)),
    "thread": in_thread,
    "send_sync": send_sync,
    "send": lambda target, name: asyncio.run(send(target, name)),
}


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_each_way_is_checked_and_listed(way):
    with capture(app) as tasks:
        way(greet, "Anna")
        way(greet.at(group="acme", priority=2, after=timedelta(minutes=1), deadline=90), "Ben")
        with pytest.raises(InvalidArgument, match="Expected `str`"):
            way(greet, 7)
        with pytest.raises(LimitExceeded):
            way(greet, "x" * 2**20)
    first, second = tasks
    assert first == CapturedTask(greet, "greet", first.id, {"name": "Anna", "times": 1}, {}, "mail")
    assert second.options == {"group": "acme", "priority": 2, "after": 60, "deadline": 90}


def test_id_is_listed_once():
    with capture(app) as tasks:
        id = greet.enqueue("Anna")
        for way in ("enqueue", "start", "send_sync"):
            WAYS[way](greet.at(id), "Anna")
        with pytest.raises(InvalidArgument, match="other arguments"):
            WAYS["start"](greet.at(id), "Ben")
    assert [task.id for task in tasks] == [id]


@pytest.mark.parametrize("way", ["enqueue", "aenqueue", "send", "send_sync"])
def test_id_with_other_arguments_warns_because_that_task_would_never_run(way):
    with capture(app) as tasks:
        WAYS[way](greet.at("one"), "Anna")
        with pytest.warns(RuntimeWarning, match="greet.*'one'.*other arguments") as warnings:
            WAYS[way](greet.at("one"), "Ben")
    assert warnings.pop(RuntimeWarning).filename == __file__
    assert [task.arguments["name"] for task in tasks] == ["Anna"]


class Letter(pydantic.BaseModel):
    stamp: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)


def test_generated_field_is_ignored_as_by_a_worker():
    app = q.App("letters")

    @app.task
    def post(name: Letter) -> None: ...

    with capture(app) as tasks:
        for way in ("enqueue", "enqueue", "start"):
            WAYS[way](post.at("one"), Letter())
    assert len(tasks) == 1

    async def start_twice():
        async with run_app(app):
            return [(await post.at("one").start(Letter())).id for _ in range(2)]

    assert asyncio.run(start_twice()) == ["one", "one"]


def test_innermost_block_gets_the_task(monkeypatch):
    monkeypatch.delenv("QUORATE_URL", raising=False)
    with capture(app) as outer:
        with capture(app) as inner:
            first = greet.enqueue("Anna")
        with pytest.raises(RuntimeError, match="has run"), run_inline(app):
            greet.enqueue("Ben")
        last = greet.enqueue("Cleo")
    assert ([task.id for task in inner], [task.id for task in outer]) == ([first], [last])
    with pytest.raises(ConfigError, match="without a URL"):
        greet.enqueue("Dan")


def test_what_needs_a_run_is_refused():
    with capture(app):
        for run in (WAYS["start"](greet, "Anna"), send_sync(greet, "Anna")):
            for request in (run.result, run.status, run.cancel, lambda: greet.execute("Ben")):
                with pytest.raises(ConfigError, match="only lists tasks"):
                    asyncio.run(request())
    with pytest.raises(InvalidArgument, match=r"pass a q\.App"), capture(greet):
        pass


def test_fork_does_not_lose_its_tasks_silently():
    with capture(app):
        if (child := os.fork()) == 0:
            try:
                greet.enqueue("Anna")
            except ConfigError:
                os._exit(0)
            finally:
                os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


def test_steps_of_a_worker_are_captured_and_children_of_a_run_are_not():
    app = q.App("mixed")
    double = app.task(lambda number: 2 * number, name="double")

    @app.workflow(slots=1)
    class Flow(q.Workflow[int, int]):
        @q.step
        async def notify(self) -> None:
            await double.start(1)

        async def run(self, number):
            await self.notify()
            return await double.execute(number)

    with run_app_sync(app) as rig, capture(app) as tasks:
        assert rig.call(Flow.at("one").execute(4)) == 8
    assert [task.arguments for task in tasks] == [{"number": 1}]


def test_enqueue_many_takes_the_rows_of_databases():
    query, engine = "SELECT 'Anna' AS splitlines, 2", sqlalchemy.create_engine("sqlite://")
    with capture(app) as tasks, contextlib.closing(sqlite3.connect(":memory:")) as plain, engine.connect() as alchemy:
        plain.row_factory = sqlite3.Row
        record = _create_record({"name": 0, "times": 1}, ("Anna", 2))
        for rows in (plain.execute(query), alchemy.exec_driver_sql(query), [record]):
            assert greet.enqueue_many(rows) == 1
        mapping = alchemy.exec_driver_sql(query).mappings().one()
        for item in ("A", b"A", collections.UserString("A"), {"A"}, {"name": "A"}, mapping, 1):
            with pytest.raises(InvalidArgument, match="expected a tuple"):
                greet.enqueue_many([item])
    engine.dispose()
    assert [task.arguments for task in tasks] == [{"name": "Anna", "times": 2}] * 3
