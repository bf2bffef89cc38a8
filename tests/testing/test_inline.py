"""``run_inline``, and what a task can use when it is called without a worker."""

import asyncio
import threading
from decimal import Decimal
from uuid import UUID, uuid4

import pytest

import quorate.app as q
from quorate.errors import ConfigError, InvalidArgument
from quorate.testing import run_app_sync, run_inline

app = q.App("inline")
seen = []


@app.task
def note(id: UUID, untyped=None, *, log: list = q.resource()) -> None:
    log.append((id, untyped, threading.current_thread()))


@app.task
def count_down(number: int) -> None:
    seen.append((number, q.attempt(), q.step_id()))
    if number < 0:
        raise OSError("below zero")
    if number:
        count_down.at(after=3600).enqueue(number - 1)


@app.task
async def identify() -> tuple[int, str]:
    await asyncio.sleep(0)
    seen.append(q.step_id())
    return q.attempt(), q.step_id()


@app.task
def call_directly() -> bool:
    count_down(0)
    return seen[-1][2] == q.step_id()


@pytest.fixture(autouse=True)
def start_clean(monkeypatch):
    monkeypatch.delenv("QUORATE_URL", raising=False)
    seen.clear()


def test_task_runs_in_the_calling_thread_with_the_arguments_that_a_worker_would_get():
    id, log = uuid4(), []
    with run_inline(app, provide={"log": log}):
        note.enqueue(str(id), (Decimal("1.5"),))
        with pytest.raises(InvalidArgument, match=r"note\.enqueue\(\)"):
            note.enqueue(17)
    assert log == [(id, [Decimal("1.5")], threading.current_thread())]
    with pytest.raises(ConfigError, match="without a URL"):
        note.enqueue(id)


def test_tasks_enqueue_tasks_and_each_id_runs_once():
    with run_inline(app):
        for _ in range(2):
            assert count_down.at("once").enqueue(2) == "once"
        assert count_down.enqueue_many([(0,), (0,)]) == 2
    assert [(number, attempt) for number, attempt, _ in seen] == [(2, 1), (1, 1), (0, 1), (0, 1), (0, 1)]
    assert len({id for _, _, id in seen}) == 5


def test_error_of_the_only_attempt_reaches_the_test():
    with run_inline(app), pytest.raises(OSError, match="below zero"):
        count_down.enqueue(-1)
    assert len(seen) == 1


def test_async_and_plain_tasks_run_from_both_kinds_of_code():
    async def main():
        await identify.aenqueue()
        await count_down.aenqueue(0)
        with pytest.raises(ConfigError, match=r"await identify\.aenqueue"):
            identify.enqueue()

    with run_inline(app):
        identify.enqueue()
        asyncio.run(main())
    assert len(seen) == 3


def test_inner_block_restores_the_outer_one():
    with run_inline(app):
        with run_inline(app, provide={"log": []}):
            note.enqueue(uuid4())
        with pytest.raises(ConfigError, match=r"needs the resource 'log': pass provide="):
            note.enqueue(uuid4())


def test_task_with_a_transaction_is_refused():
    shop = q.App("shop")

    @shop.task(transaction=shop.database("orders"))
    def book(connection) -> None: ...

    with run_inline(shop), pytest.raises(ConfigError, match="has transaction=, which needs a worker"):
        book.enqueue()


def test_direct_call_is_a_first_attempt_with_an_id_of_its_own():
    with run_inline(app):
        count_down(0)
        attempt, id = asyncio.run(identify())
    assert (seen[0][1], attempt, seen[1]) == (1, 1, id)
    assert seen[0][2] != id


def test_direct_call_has_no_attempt_outside_of_run_inline():
    with pytest.raises(ConfigError, match="call the task inside `with run_inline"):
        count_down(0)


def test_direct_call_in_a_worker_belongs_to_the_calling_task():
    with run_app_sync(app, provide={"log": []}) as rig:
        assert rig.call(call_directly.execute())
