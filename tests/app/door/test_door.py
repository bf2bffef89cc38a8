"""The first new worker converts old data. ``door_recorder.py`` has written the files that these tests import."""

import asyncio
import contextlib
import itertools
import json
import logging
from pathlib import Path

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import database, on_every_store, shell, store
from app.support.apps import door_app
from app.support.apps.door_app import Account, Canceling, Following, Mapping, Plain, app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.stored_rows import rows
from quorate.app.core.records.messages import Receipt
from quorate.app.core.records.runs import is_erasure
from quorate.app.door import conversion, entrance, journals
from quorate.app.placement.table import COMPONENTS, WORKERS, Worker
from quorate.app.stores.binding import RECORD, StoreRecord, open_store
from quorate.app.stores.cluster import ClusterRows, ClusterStore
from quorate.errors import ConfigError, Moved, SessionLost

__all__ = ["database", "shell", "store"]

OLD_WORKER = msgspec.json.encode(Worker("elder", "unix:/none", "node", format=7))


class Killed(Exception):
    pass


@pytest.fixture(autouse=True)
def no_steps():
    door_app.steps.clear()


@contextlib.asynccontextmanager
async def old_app(shell, format=3, store="cluster"):
    """Yield a client in the namespace of an app that is as an earlier release has left it."""
    file = Path(__file__).with_name(f"format-{format}.jsonl")
    await asyncio.to_thread(shell.run, f"import old {file} --store {store}")
    async with quorate.aio.connect(shell.url, timeout=PATIENCE) as cluster:
        client = cluster.namespace(".quorate/app/old/")
        record = json.loads((await client.get(RECORD)).value)
        del record["needs_conversion"]
        await client.put(RECORD, msgspec.json.encode(record | {"version": 1}))
        for row in await client.range(prefix=COMPONENTS):
            await client.put(row.key, row.value.replace(b"later releases", b"Quorate 0.%d and later" % format))
        await client.put("live/finalize", b"")
        yield client


async def convert(client):
    """Convert the app, and start no worker."""
    async with open_store(client, "old", "cluster", has_run=True, declarations={}) as binding:
        await entrance.convert(binding, PATIENCE, set())


async def dump(client):
    return [row async for page in ClusterRows(client, {}).dump() for row in page]


async def continue_runs(format):
    async def result(workflow, id, *, waits=False):
        run = workflow.at(id, timeout=PATIENCE)
        if waits:
            await run.signal(workflow.go, None)
        return await run.result(timeout=PATIENCE)

    await until(lambda: sorted(door_app.steps), ["running: hang", "sleeping: last"])  # nobody has asked for these
    assert await result(Plain, "waiting", waits=True) == "last"
    await Plain.at("failed", timeout=PATIENCE).resume()
    ids = "ended", "parent", "running", "sleeping", "failed"
    assert [await result(Plain, id) for id in ids] == ["last", "last", "hang", "last", "fail"]
    assert await result(Following, "follower", waits=True) == "last last"
    assert await result(Canceling, "canceled", waits=True) == ("wait" if format == 3 else "task")
    assert len(door_app.steps) == 5, "no other step has run again"
    if format < 5:  # it gets the new rules when it restarts
        assert await result(Mapping, "map", waits=True) == "mapped"
        assert door_app.steps[5:] == [
            f"map: {step} round 2" for step in ("release 0.01 in", "release 0.2 in", "end of")
        ]


@on_every_store
@pytest.mark.parametrize("format", [3, 4, 5])
@in_event_loop
async def test_open_runs_continue_by_the_rules_of_their_format(shell, store, format):
    async with old_app(shell, format, store), app.run(shell.url, store=store, ttl=PATIENCE) as running:
        await continue_runs(format)

        async def messages():
            return [row for row in await rows(running) if row.kind == "message"]

        await until(messages, [])
        assert [await Account.at(key, timeout=PATIENCE).total() for key in ("once", "twice")] == [1, 1]


@in_event_loop
async def test_conversion_leaves_nothing_of_the_old_format(shell):
    async with old_app(shell) as client:
        await convert(client)
        converted = await dump(client)
        assert (await StoreRecord.read(client)).is_converted
        assert [await client.get(key) for key in ("live/finalize", "converter", "conversion")] == [None] * 3
        assert await client.count(prefix="live/claims/") == 0
        assert all(b"later releases" in row.value for row in await client.range(prefix=COMPONENTS))
    reminders = {(row.key, row.name) for row in converted if row.kind == "reminder"}
    assert sorted(key for key, name in reminders if is_erasure(name)) == [b"ended", b"failed"]
    assert sorted(key for key, name in reminders if not is_erasure(name)) == [b"map", b"running", b"sleeping"]
    receipts = {row.key: msgspec.msgpack.decode(row.value, type=Receipt) for row in converted if row.kind == "received"}
    assert {key: receipt.sender[2] for key, receipt in receipts.items()} == {b"twice": b"pending"}


@in_event_loop
async def test_conversion_goes_on_after_a_kill_at_any_write(shell, url, monkeypatch):
    def dying(write):
        async def write_and_die(*arguments, **options):
            if left[0] <= 0:
                raise Killed
            left[0] -= 1
            return await write(*arguments, **options)

        return write_and_die

    left, results = [0], []
    monkeypatch.setattr(conversion, "PAGE_KEYS", 3)
    monkeypatch.setattr(conversion, "SAVE_SECONDS", 0)
    monkeypatch.setattr(ClusterStore, "commit", dying(ClusterStore.commit))
    for module in entrance, conversion:
        monkeypatch.setattr(module, "commit_with_reserve", dying(module.commit_with_reserve))
    async with old_app(shell) as original:
        stored = {row.key: row.value for row in await original.range("\0", "")}
        for count in itertools.count():
            client, left[0] = original.namespace(f"copy-{count}/"), count
            await client.put_many(stored)
            try:
                await convert(client)
            except Killed:
                assert not (await StoreRecord.read(client)).is_converted
                left[0] = 1000
                await convert(client)
                results.append(await dump(client))
            else:
                break
        assert count > 20
        assert results == [await dump(client)] * count


@in_event_loop
async def test_conversion_shows_its_progress_and_does_not_begin_again(shell, monkeypatch, caplog):
    async def load(store, address):
        if address.key == b"running" and not loaded:
            loaded.append(None)
            states.append((await asyncio.to_thread(shell.json, "status old", code=None))["apps"][0]["conversion"])
            states.append((await asyncio.to_thread(shell.run, "migrate old --slots Plain=2", code=1)).stderr)
            raise Killed
        if loaded:
            loaded.append(address.key)
        return await load_from_cluster(store, address)

    loaded, states, load_from_cluster = [], [], ClusterStore.load
    caplog.set_level(logging.INFO, "quorate.app")
    monkeypatch.setattr(conversion, "PAGE_KEYS", 1)
    monkeypatch.setattr(conversion, "SAVE_SECONDS", 0)
    async with old_app(shell) as client:
        status = await asyncio.to_thread(shell.run, "status old", code=None)
        assert "conversion of old data: waits for a worker of this release" in status.stdout
        monkeypatch.setattr(ClusterStore, "load", load)
        with pytest.raises(Killed):
            await convert(client)
        await convert(client)
        assert await entrance.describe_conversion(client) is None
    assert states[0].startswith("journals, 10 rows read, in process")
    assert "which converts its data" in " ".join(states[1].split())
    assert "converting the data of the app old: journals, 10 rows read" in caplog.text
    assert b"running" in loaded
    assert b"ended" not in loaded


@in_event_loop
async def test_workers_that_start_together_convert_once(shell, caplog):
    async with old_app(shell), contextlib.AsyncExitStack() as stack:
        await asyncio.gather(*(stack.enter_async_context(app.run(shell.url, ttl=PATIENCE)) for _ in range(3)))
        assert await Plain.at("running", timeout=PATIENCE).result(timeout=PATIENCE) == "hang"
    assert caplog.text.count("the data of the app old is converted") == 1


@in_event_loop
async def test_converter_that_has_lost_its_session_writes_nothing(shell, monkeypatch):
    async def pause(address, data):
        edit = await convert_run(address, data)
        await sessions[0].close()
        return edit

    async def open_session(client, *arguments, **options):
        sessions.append(await session(client, *arguments, **options))
        return sessions[-1]

    sessions, session, convert_run = [], quorate.aio.Client.session, journals._convert
    monkeypatch.setattr(journals, "_convert", pause)
    monkeypatch.setattr(quorate.aio.Client, "session", open_session)
    async with old_app(shell) as client:
        before = await dump(client)
        with pytest.raises((Moved, SessionLost)):
            await convert(client)
        assert await dump(client) == before


@in_event_loop
async def test_new_worker_names_an_old_one_and_changes_nothing(shell, monkeypatch, caplog):
    async with old_app(shell) as client:
        await client.put(WORKERS + "elder", OLD_WORKER)
        before = list(await client.range("\0", ""))
        with monkeypatch.context() as patch:
            patch.setattr(entrance, "LEASES_WAITED", 0)
            with pytest.raises(ConfigError, match=r"workers of an earlier release of Quorate \(elder\): stop all"):
                await app.run(shell.url).__aenter__()
        assert "stop elder" in (await asyncio.to_thread(shell.run, "remove old Mapping --yes", code=1)).stderr
        assert list(await client.range("\0", "")) == before

        async def leave():
            await until(lambda: "waiting for the workers of an earlier release" in caplog.text)
            await client.delete(WORKERS + "elder")

        leaving = asyncio.create_task(leave())
        async with app.run(shell.url, ttl=PATIENCE):
            await leaving


@in_event_loop
async def test_old_worker_that_joins_at_the_last_moment_stops_the_conversion(shell, monkeypatch):
    monkeypatch.setattr(entrance, "LEASES_WAITED", 0)
    async with old_app(shell) as client:
        before = await dump(client)
        await client.put(WORKERS + "elder", OLD_WORKER)
        with pytest.raises(ConfigError, match="elder"):
            await convert(client)
        assert await dump(client) == before


@in_event_loop
async def test_worker_that_cannot_join_leaves_the_way_back(shell, tmp_path):
    wrong = q.App("old")

    @wrong.sharded(name="Account", slots=5)
    class Resized(q.Component[str]):
        pass

    async with old_app(shell) as client:
        with pytest.raises(ConfigError, match="with 5 slots here"):
            await wrong.run(shell.url).__aenter__()
        await asyncio.to_thread(shell.run, f"export old {tmp_path / 'backup'}")
        assert (await StoreRecord.read(client)).version == 1
    assert json.loads((tmp_path / "backup").read_bytes().splitlines()[0])["version"] == 6


@pytest.mark.parametrize("way", ["export", "migrate"])
@in_event_loop
async def test_copy_of_an_unfinished_conversion_is_converted(shell, url, tmp_path, way):
    await asyncio.to_thread(shell.run, f"import old {Path(__file__).with_name('format-3.jsonl')}")
    exported = f"export old {tmp_path / 'file'}", f"import old {tmp_path / 'file'} --url {url}-copy"
    for command in exported if way == "export" else [f"migrate old --to-url {url}-copy"]:
        await asyncio.to_thread(shell.run, command)
    async with app.run(f"{url}-copy", ttl=PATIENCE):
        await continue_runs(3)


@in_event_loop
async def test_runs_in_a_custom_store_are_converted(shell):
    class OwnStore:
        def __init__(self, client):
            self.inner = ClusterStore(client)

        def __getattr__(self, name):
            return getattr(self.inner, name)

    async with old_app(shell) as client:
        await client.put(RECORD, msgspec.json.encode(StoreRecord(1, "custom ")))
        async with app.run(shell.url, store=OwnStore(client), ttl=PATIENCE):
            await continue_runs(3)


@pytest.mark.slow
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@in_event_loop
async def test_adopted_database_is_converted(shell, url, store):
    async with old_app(shell, 3, store):
        await asyncio.to_thread(shell.run, f"adopt old --store {store} --url {url}-new --leave-enqueued")
    async with app.run(f"{url}-new", store=store, ttl=PATIENCE):
        await continue_runs(3)
