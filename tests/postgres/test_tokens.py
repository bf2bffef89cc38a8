"""Tokens and epochs never go back, although a restored disk looks like a restart and new tables know no old ones."""

import asyncio
import os
import shutil
import time

import pytest

from backends.setups import installed
from polling import until
from postgres.ledger import PATIENCE, make_app
from postgres.setups import connect, role_of
from quorate.backends.postgres.channel import StatementChannel
from quorate.errors import Compacted, Unreachable
from quorate.testing import PostgresServer


@pytest.fixture(scope="module")
def server():
    with installed(PostgresServer, {"fsync": "off"}) as server:
        yield server


def take_snapshot(server):
    """Copy the server's files. Return a function that puts the copy back."""
    data, copy = server.directory / "data", server.directory / "copy"

    def copy_files(source, target):
        server.stop()
        owner = source.stat()
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)
        for path in (target, *target.rglob("*")):
            os.chown(path, owner.st_uid, owner.st_gid)
        server.restart()

    copy_files(data, copy)
    return lambda: copy_files(copy, data)


def take_token(url):
    with connect(url) as client, client.lock("x", timeout=PATIENCE) as lock:
        return lock.token


def test_each_restore_of_a_disk_has_new_tokens_without_a_witness(server):
    url = server.limited_url()
    tokens, restore = [take_token(url)], take_snapshot(server)
    for _ in range(2):
        tokens += [take_token(url), take_token(url)]
        restore()
    tokens.append(take_token(url))
    assert tokens == sorted(set(tokens))
    assert tokens[-1] <= time.time_ns() // 1000 < 2**53


def test_new_tables_have_higher_tokens_than_those_that_they_replace(server):
    url = server.store_url("refounded")
    tokens = [take_token(url), take_token(url)]
    server.sql("DROP SCHEMA refounded CASCADE")
    assert take_token(url) > max(tokens)


@pytest.mark.parametrize("others", ["stay away", "write first", "fill the history"])
def test_running_client_notices_a_restored_disk(server, monkeypatch, others):
    url, read_head, is_cut_off = server.limited_url(), StatementChannel._read_head, False

    async def read_head_unless_cut_off(self):
        if is_cut_off and self is client._core.backend.service._channel:
            raise Unreachable("it is cut off")
        return await read_head(self)

    monkeypatch.setattr(StatementChannel, "_read_head", read_head_unless_cut_off)
    with connect(url) as client, client.session(ttl=60) as session:
        client.put("k", b"kept")
        server.sql(f"UPDATE {role_of(url)}.quorate_kv_head SET history_bytes = 20000")
        restore = take_snapshot(server)
        with client.watch("k") as watch:
            lost = client.put("k", b"lost", session=session)
            assert watch.next(PATIENCE).revision == lost
            is_cut_off = True
            restore()
            with connect(url) as other:
                for _ in range({"stay away": 0, "write first": 1, "fill the history": 5}[others]):
                    assert other.put("other", bytes(5000)) > lost
                with pytest.raises(Compacted):
                    other.watch("k", prefix=True, revision=lost).next(PATIENCE)
            is_cut_off = False
            until(lambda: not session.alive, 30)  # before its deadline
            with pytest.raises(Compacted):
                watch.next(PATIENCE)
        assert client.get("k").value == b"kept"
        assert client.put("k", b"") > lost
        assert client.status()["withheld_seconds"] > 0 or others == "fill the history"


def test_app_keeps_its_store_when_the_disk_of_its_coordination_is_restored(server, postgres):
    url, store = server.limited_url(), postgres.limited_url()

    async def deposit():
        app, account = make_app()
        async with app.run(url, store=store):
            return await account("anna").deposit(1)

    assert asyncio.run(deposit()) == 1
    restore = take_snapshot(server)
    assert [asyncio.run(deposit()) for _ in range(2)] == [2, 3]
    restore()
    assert asyncio.run(deposit()) == 4


def test_gap_in_the_revisions_is_not_a_missed_change(server):
    url = server.limited_url()
    with connect(url) as client:
        before = client.put("other", b"")
        server.restart()
        client.put("k/large", bytes(300_000))  # enough for an attempt to cut the history
        with client.watch("k/", prefix=True, revision=before) as watch:
            assert watch.next(PATIENCE).key == b"k/large"
