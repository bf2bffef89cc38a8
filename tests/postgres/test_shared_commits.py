"""Enqueuers wait for a synchronous standby together, and each acknowledged task still runs once."""

import asyncio
import contextlib
import json
from functools import partial

import pytest

from postgres.ledger import PATIENCE, command
from postgres.noting_app import make_app
from postgres.setups import connect
from postgres.standbys import cut_waits_short, hold_up, patient_url, stopped
from quorate import Indeterminate, InvalidArgument
from quorate.app.tasks.stores.keys_layout import layout_of
from recipes.waiting import ThreadCall

pytestmark = pytest.mark.usefixtures("long_leases")
INTO_TABLE = "quorate_enqueue_tasks"
"""The routine that stores tasks once a worker has created their table."""


@contextlib.contextmanager
def enqueuers(url, count):
    """Yield the task of several apps, each with a client of its own that has enqueued the run "first"."""
    with contextlib.ExitStack() as stack:
        apps = [make_app(print) for _ in range(count)]
        for app, note in apps:
            stack.enter_context(app.connect_sync(url))
            note.at("first").enqueue("first")
        yield [note for _, note in apps]


def enqueues(notes, ids):
    return [partial(note.at(id).enqueue, id) for note, id in zip(notes, ids, strict=True)]


def count_rows(url):
    """Count the tasks that were stored before any worker had run."""
    with connect(url) as client:
        return client.count(prefix=layout_of(b".quorate/app/noting/").ids)


def work(url, ids):
    """Run a worker until these runs have ended, and return the arguments of all attempts in their order."""
    attempts = []
    app, note = make_app(attempts.append)

    async def main():
        async with app.run(url, ttl=60):
            for id in ids:
                await note.at(id).result(timeout=PATIENCE)

    asyncio.run(main())
    return attempts


@pytest.mark.parametrize("fault", [pytest.param("crash", marks=pytest.mark.slow), "promotion"])
def test_acknowledged_tasks_survive_and_waiting_ones_are_stored_once(synchronous, fault):
    url = patient_url(synchronous)
    with enqueuers(url, 3) as notes:
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, enqueues(notes, "abc"))
        assert [call.result() for call in calls] == [*"abc"]
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, enqueues(notes, "def"))
            assert count_rows(url) == 4
            synchronous.primary.kill()
        if fault == "crash":
            synchronous.primary.restart()
        else:
            synchronous.fail_over()
        assert [call.result() for call in calls] == [*"def"]
    assert count_rows(url) == 7
    assert sorted(work(url, [*"abcdef", "first"])) == [*"abcdef", "first"]


@pytest.mark.parametrize("cause", ["pg_cancel_backend", pytest.param("pg_terminate_backend", marks=pytest.mark.slow)])
def test_task_is_neither_acknowledged_nor_run_if_its_wait_for_the_standby_is_cut_short(synchronous, cause):
    url, attempts = patient_url(synchronous), []
    app, note = make_app(attempts.append)

    def enqueue():
        with enqueuers(url, 1) as notes:
            with stopped(synchronous.standby):
                [call] = hold_up(synchronous, url, enqueues(notes, "a"), INTO_TABLE)
                cut_waits_short(synchronous, url, cause, INTO_TABLE)
                with pytest.raises(Indeterminate) as raised:
                    call.result()
                assert attempts == ["first"]
            return notes[0].at(raised.value.id).enqueue("a")

    async def main():
        async with app.run(url, ttl=60):
            await (await note.at("first").start("first")).result(timeout=PATIENCE)
            assert await note.at(await asyncio.to_thread(enqueue)).result(timeout=PATIENCE) == "a"

    asyncio.run(main())
    assert attempts == ["first", "a"]


@pytest.mark.slow
def test_tasks_that_shared_a_wait_keep_their_ids(synchronous):
    url = patient_url(synchronous)
    with enqueuers(url, 3) as (anna, ben, cleo):
        writes = [partial(anna.at("same").enqueue, "earlier"), partial(cleo.at("urgent", priority=9).enqueue, "urgent")]
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, writes)
            rival = ThreadCall(partial(ben.at("same").enqueue, "later"))
        ids = [call.result() for call in calls]
        with pytest.raises(InvalidArgument, match="another input"):
            rival.result()
    assert sorted(work(url, ["first", *ids])) == ["earlier", "first", "urgent"]


@pytest.mark.slow
def test_counts_and_exports_have_all_acknowledged_tasks(synchronous, tmp_path):
    url, copy, file = patient_url(synchronous), patient_url(synchronous), str(tmp_path / "export")
    work(url, [])
    with enqueuers(url, 2) as notes:
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, enqueues(notes, "ab"), INTO_TABLE)
        assert [call.result() for call in calls] == ["a", "b"]
        [queue] = json.loads(asyncio.run(command("queues", "noting", "--json", "--url", url)))["queues"]
        assert queue["waiting"] == 3
        assert "verified" in asyncio.run(command("export", "noting", file, "--url", url))
    asyncio.run(command("import", "noting", file, "--url", copy))
    assert sorted(work(copy, ["a", "b", "first"])) == ["a", "b", "first"]
