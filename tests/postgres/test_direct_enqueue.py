"""A client of PostgreSQL alone inserts tasks into their table, but only while the app's record allows that."""

import asyncio
import contextlib
import os
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest
from msgspec.structs import replace

from app.tasks.test_task_stores import new_row, read_all
from polling import until
from postgres.setups import connect, role_of
from postgres.standbys import cut_waits_short, patient_url, stopped
from postgres.test_task_store import open_table
from quorate.app.stores.binding import OLD_VERSION, RECORD, StoreRecord
from quorate.app.tasks.stores.interface import Change
from quorate.app.tasks.stores.postgres.flows import change_rows, get_rows, insert_rows
from quorate.client.flow import run
from quorate.errors import Indeterminate
from recipes.waiting import ThreadCall

NAMESPACE = ".quorate/app/shop/"


async def register(url):
    from quorate.app.stores.postgres.catalog import Catalog

    with contextlib.closing(Catalog(url, "shop")) as catalog:
        return StoreRecord(identity=(await catalog.register()).identity, cluster=await catalog.claim("cluster"))


def store_record(client, record):
    client.put(RECORD, msgspec.json.encode(record))


def insert(client, *ids):
    return run(insert_rows(client._core, list(map(new_row, ids)), None))


def stored_ids(url):
    async def read():
        async with open_table(url) as store:
            return sorted(id for _, id in await read_all(store))

    return asyncio.run(read())


@contextlib.contextmanager
def app_client(url):
    """Yield a client of an app whose state is in the same database, and the app's record."""
    with connect(url) as root:
        client, record = root.namespace(NAMESPACE), asyncio.run(register(url))
        store_record(client, record)
        yield client, record


def test_threads_and_a_fork_insert_with_one_statement_each(postgres, monkeypatch):
    from quorate.postgres.database import Database

    url, queries, fetch = postgres.store_url(), [], Database.fetch
    with app_client(f"{url}&namespace=/team") as (client, _):
        assert insert(client, "a", "b", "a") == [True, True, False]
        monkeypatch.setattr(Database, "fetch", lambda *call, **named: queries.append(call[1]) or fetch(*call, **named))
        assert insert(client, "b", "c") == [False, True]
        assert ["quorate_enqueue_tasks" in query for query in queries if "renew" not in query] == [True]
        with ThreadPoolExecutor(8) as threads:
            assert sorted(threads.map(lambda number: insert(client, f"t{number // 2}"), range(8))) == (
                [[False]] * 4 + [[True]] * 4
            )
        if not (child := os.fork()):
            try:
                insert(client, "forked")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        a, none = run(get_rows(client._core, [("work", "a"), ("work", "none")], None))
        assert (a.row.id, none) == ("a", None)
        assert [run(change_rows(client._core, [Change(a, None)], None)) for _ in "ab"] == [[True], [False]]
    assert stored_ids(url) == ["b", "c", "forked", "t0", "t1", "t2", "t3"]


def test_nothing_is_inserted_unless_the_record_names_this_table(postgres, monkeypatch):
    monkeypatch.setattr("quorate.app.tasks.stores.postgres.flows.RECHECK_SECONDS", 0.0)
    url = postgres.store_url()
    with connect(url) as client:
        assert insert(client.namespace(NAMESPACE), "no app") is None
        store_record(client.namespace(NAMESPACE), StoreRecord(identity="elsewhere"))
        assert insert(client.namespace(NAMESPACE), "no tables") is None
    changes = [
        {"moved_to": "elsewhere"}, {"unfinished": "import"}, {"version": OLD_VERSION}, {"needs_conversion": True},
        {"identity": "other"}, {"identity": "cluster"}, {"cluster": "other"},
    ]  # fmt: skip
    with app_client(url) as (client, record):
        for number, change in enumerate(changes):
            assert insert(client, f"{number}") == [True]
            store_record(client, replace(record, **change))
            assert insert(client, "refused") is None
            store_record(client, record)
    assert stored_ids(url) == list("0123456")


def test_role_without_rights_on_the_table_inserts_nothing(postgres):
    url, role = postgres.store_url(), role_of(postgres.limited_url())
    with app_client(url):
        postgres.sql(
            f"GRANT USAGE ON SCHEMA {role_of(url)} TO {role}",
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {role_of(url)} TO {role}",
            f"REVOKE INSERT ON {role_of(url)}.quorate_tasks FROM {role}",
        )
        with connect(url.replace("//postgres:", f"//{role}:")) as client:
            assert insert(client.namespace(NAMESPACE), "a") is None


def test_export_waits_for_an_insertion_that_has_seen_the_former_record(postgres):
    import psycopg

    url = postgres.store_url()

    def count_waiting():
        return int(postgres.sql("SELECT count(*) FROM pg_locks WHERE NOT granted"))

    with app_client(url) as (client, record), psycopg.connect(postgres.url) as blocker:
        insert(client, "first")
        blocker.execute(f"LOCK {role_of(url)}.quorate_tasks IN SHARE MODE")
        inserting = ThreadCall(lambda: insert(client, "late"))
        until(lambda: count_waiting() == 1)
        with connect(url) as command:
            store_record(command.namespace(NAMESPACE), replace(record, unfinished="migrate"))
        exporting = ThreadCall(lambda: stored_ids(url))
        until(lambda: count_waiting() == 2)
        blocker.commit()
        assert (inserting.result(), exporting.result()) == ([True], ["first", "late"])


@pytest.mark.slow
def test_neither_a_new_row_nor_its_repetition_is_reported_without_the_standby(synchronous, long_leases):
    url = patient_url(synchronous)
    with app_client(url) as (client, _):
        insert(client, "first")
        with stopped(synchronous.standby):
            for _ in range(2):
                inserting = ThreadCall(lambda: insert(client, "a"))
                cut_waits_short(synchronous, url, routine="quorate_enqueue_tasks")
                with pytest.raises(Indeterminate):
                    inserting.result()
