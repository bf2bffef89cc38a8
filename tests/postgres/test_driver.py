"""Quorate shares asyncpg and other libraries with its program, and changes nothing in them."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import asyncpg
import pytest

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from python_path import python_path
from quorate.postgres.database import Database
from quorate.postgres.url import parse_url


def run_python(*arguments, path=Path(__file__).parents[1]):
    environment = os.environ | {"PYTHONPATH": python_path(path)}
    return subprocess.check_output([sys.executable, *arguments], env=environment, text=True, timeout=300)


def test_no_library_is_patched(postgres):
    changed = set(run_python("-m", "postgres.guest_app", "patches", postgres.limited_url()).split())
    assert not changed


def test_worker_starts_no_trace_and_hides_none_of_the_program(postgres):
    assert run_python("-m", "postgres.guest_app", "traces", postgres.limited_url()) == ""


def test_client_works_without_the_private_names_of_asyncpg(postgres, tmp_path):
    for file in shutil.copytree(Path(asyncpg.__file__).parent, tmp_path / "asyncpg").glob("*.py"):
        file.write_bytes(re.sub(rb"\b(_transport|_cancellations|on_data)\b", rb"\1_renamed", file.read_bytes()))
    program = "import sys, quorate; print(quorate.connect(sys.argv[1], timeout=100).increment('key'))"
    assert run_python("-c", program, postgres.store_url(), path=tmp_path) == "1\n"


@in_event_loop
async def test_canceled_statement_leaves_no_task_in_its_connection(postgres):
    with contextlib.closing(Database(parse_url(postgres.url))) as database:
        connection = await database.pool.acquire()
        with pytest.raises(asyncio.TimeoutError):
            await connection.driver.execute("SELECT pg_sleep(30)", timeout=0.2)
        assert await connection.driver.fetchval("SELECT 1") == 1
        await until(lambda: not connection.driver._cancellations)
        database.pool.release(connection, is_reusable=True)


@in_event_loop
async def test_new_connection_looks_up_no_array_type(postgres, monkeypatch):
    monkeypatch.delattr(asyncpg.Connection, "_introspect_types")
    arrays = [True, None], [b"\0", None], [[1, 2**62], [3, -4]], [0.5], ["a"]
    with contextlib.closing(Database(parse_url(postgres.url))) as database:
        query = "SELECT $1::boolean[], $2::bytea[], $3::bigint[], $4::float8[], $5::text[]"
        assert tuple(*await database.fetch(query, *arrays)) == arrays
