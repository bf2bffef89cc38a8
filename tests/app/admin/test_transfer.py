"""Export, import and migrate with state in the cluster. tests/postgres runs the same class with a database."""

import asyncio
import contextlib
import itertools
import json
import re
from pathlib import Path

import pytest

import quorate
from app.conftest import cluster
from app.stores.test_cluster_store import deployments, service_url
from cli.running import invoke, until
from postgres import ledger
from postgres.ledger import KEYS, deposit, eventually, make_app
from quorate.app.admin.archive import write_archive
from quorate.app.admin.removal import REMOVING
from quorate.app.admin.stopped import StoppedApp
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.slots import Declaration
from quorate.app.state.store import Row
from quorate.app.stores.binding import StoreRecord
from quorate.app.stores.cluster import ClusterRows
from quorate.app.stores.postgres.store import PostgresStore
from quorate.errors import ConfigError, ConnectionLost

__all__ = ["cluster", "deployments", "service_url"]  # this cluster has three nodes, unlike that of conftest.py


def fill(url, store):
    """Store heads, map items, kept results, messages, their sequence numbers, and reminders."""
    app, account = make_app()
    account.pays_bonus = False

    async def main():
        async with app.run(url, store=store):
            for key in KEYS:
                await account(key, idempotency_key="first").deposit(100)
                await account(key).note(key, b"\0\xff")
            await asyncio.gather(*(account(key).plan_bonus(0.3) for key in KEYS))
            await asyncio.gather(*(account(key).transfer("bank", 1) for key in KEYS))

    asyncio.run(main())


def check(url, store, slots=8):
    app, account = make_app(slots)

    async def main():
        async with app.run(url, store=store):
            for key in KEYS:
                assert await account(key, idempotency_key="first").deposit(100) == 100
                await account(key).transfer("bank", 1)
                assert await account(key).balance() == 98
                await eventually(account(key).notes, {key: b"\0\xff", "bonus": b"paid"})
            await eventually(account("bank").balance, 2 * len(KEYS))

    asyncio.run(main())


def rows_of(url, prefix=""):
    with quorate.connect(url) as client:
        return [(row.key, row.value, row.mod_revision) for row in client.range(prefix=f".quorate/app/ledger/{prefix}")]


@pytest.fixture
def run(url, tmp_path):
    def run(command, *arguments, code=0):
        result = invoke("app", command, "ledger", "--timeout=60", *arguments, cwd=tmp_path, QUORATE_URL=url)
        assert code in (None, result.exit_code), result.output
        return result.output

    return run


@contextlib.contextmanager
def failing_after(count, writers):
    """Lose the connection after so many writes."""
    writes = itertools.count(1)

    def wrap(function):
        async def write(*arguments, **options):
            result = await function(*arguments, **options)
            if next(writes) == count:
                raise ConnectionLost("interrupted")
            return result

        return write

    with pytest.MonkeyPatch.context() as patch:
        for cls, name in writers:
            patch.setattr(cls, name, wrap(getattr(cls, name)))
        yield


@pytest.mark.slow
class TestTransfer:
    @pytest.fixture
    def new_store(self):
        return lambda: "cluster"

    @pytest.fixture
    def writers(self):
        return [(StoppedApp, "_write"), (ClusterRows, "_write")]

    def test_file_carries_everything_to_other_slots(self, run, url, new_store, tmp_path, monkeypatch):
        monkeypatch.setattr("quorate.cli.output.progress.LOG_SECONDS", 0)
        source, target = new_store(), new_store()
        fill(url, source)
        before = rows_of(url)
        assert "verifying: " in run("export", "state.jsonl.gz", "--store", source)
        assert rows_of(url) == before
        assert [(path.name, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [("state.jsonl.gz", 0o600)]
        arguments = ("import", "state.jsonl.gz", f"--url={url}-new", "--store", target, "--slots", "Account = 5")
        run(*arguments)
        check(f"{url}-new", target, 5)
        assert "add --replace" in run(*arguments, code=1)
        run(*arguments, "--replace")
        check(f"{url}-new", target, 5)

    def test_migration_to_another_cluster_closes_the_source_and_keeps_its_state(self, run, url, new_store):
        source, target = new_store(), new_store()
        fill(url, source)
        run("migrate", "--store", source, f"--to-url={url}-new", "--to-store", target)
        check(f"{url}-new", target)
        with pytest.raises(ConfigError, match="was migrated to"):
            deposit(url, source)
        run("adopt", "--store", source)
        check(url, source)

    def test_many_pages_and_slots_of_daemons_arrive_unchanged(self, run, new_store, tmp_path):
        rows = [Row("Metrics", b"", "reminder", node, b"a/b", b"", 0.1) for node in ("7", "rack 1/hôte%")]
        rows += [Row("Cart", b"%d" % n, "head", None, b"", bytes(1000)) for n in range(2000)]
        rows += [Row("Cart", b"\xff/", "failed", None, b"%d" % n, bytes(1000)) for n in range(2000)]

        async def pages():
            yield rows

        components = {"Metrics": Declaration("daemon per node"), "Cart": Declaration("sharded", 4)}
        asyncio.run(write_archive(tmp_path / "in", "ledger", components, pages(), StoreRecord()))
        store = new_store()
        run("import", "in", "--store", store)
        run("export", "out", "--store", store)
        imported, exported = (sorted((tmp_path / name).read_bytes().splitlines()[1:]) for name in ("in", "out"))
        assert imported == exported

    def test_import_can_be_repeated_after_any_write(self, run, url, new_store, writers):
        fill(url, "cluster")
        run("export", "state")
        for count in itertools.count(1):
            new, store = f"{url}-{count}", new_store()
            with failing_after(count, writers):
                if "interrupted" not in run("import", "state", "--url", new, "--store", store, code=None):
                    break
            if json.loads(rows_of(new, "store")[0][1])["unfinished"]:
                with pytest.raises(ConfigError, match="`quorate app import` has not finished"):
                    deposit(new, store)
            assert json.loads(rows_of(new, "store")[0][1])["version"] == FORMAT  # which old workers refuse
            run("import", "state", "--url", new, "--store", store)
            assert deposit(new, store) == 100
        assert count > 6

    def test_change_of_slots_can_be_repeated_after_any_write(self, run, url, new_store, writers):
        store = new_store()
        fill(url, store)
        for count in itertools.count(1):
            arguments = ("migrate", "--store", store, f"--slots=Account={8 + 3 * count}")
            with failing_after(count, writers):
                if "interrupted" not in run(*arguments, code=None):
                    break
            run(*arguments)
        assert count > 6
        with pytest.raises(ConfigError, match="slots"):
            deposit(url, store)
        check(url, store, 8 + 3 * count)


@pytest.mark.slow
def test_state_moves_to_another_service_and_back(run, url, service_url):
    fill(url, None)
    run("migrate", "--to-url", service_url)
    run("migrate", "--url", service_url, "--slots=Account=3")
    run("migrate", "--url", service_url, "--to-url", url, "--replace")
    run("adopt", "--url", service_url)
    check(service_url, None, 3)
    check(url, None, 3)


@pytest.mark.slow
def test_worker_that_slept_through_a_migration_does_not_rejoin(run, url, start_workers, capfd):
    [worker] = start_workers("sleeper", program=Path(ledger.__file__))
    assert "stop its workers first (sleeper)" in run("export", "state", code=1)
    worker.pause()
    with quorate.connect(url) as client:  # on PostgreSQL, only a client that stays ends a dead session
        client.wait_ready(60)
        until(lambda: not rows_of(url, "live/workers/"))
    run("migrate", "--slots=Account=3")
    run("migrate", "--slots=Account=8")  # so that its declarations are right again
    worker.resume()
    until(lambda: "was migrated after this worker started" in capfd.readouterr().err)
    assert deposit(url, None) == 1


@pytest.mark.slow
def test_incomplete_copy_fails_verification(run, url, monkeypatch):
    fill(url, None)
    target = PostgresStore if url.startswith("postgres") else ClusterRows
    restore = target.restore
    monkeypatch.setattr(target, "restore", lambda self, rows: restore(self, rows[1:]))
    assert "checksum" in run("migrate", f"--to-url={url}-new", code=1)
    with pytest.raises(ConfigError, match="has not finished"):
        deposit(f"{url}-new", None)


def test_damaged_file_changes_nothing(run, url, tmp_path):
    deposit(url, None)
    run("export", "state")
    path, before = tmp_path / "state", rows_of(url)
    data = path.read_bytes()
    lines = data.splitlines(keepends=True)
    for damaged in (b"", b"\x1f\x8bno", b"\xff", data[:-9], b"".join(lines[:-1]), data.replace(b"YW5uYQ", b"YW5uZQ")):
        path.write_bytes(damaged)
        assert "is damaged" in run("import", "state", "--replace", code=2)
    path.write_bytes(data.replace(b'"version":7', b'"version":8'))
    assert "upgrade Quorate" in run("import", "state", "--replace", code=1)
    assert rows_of(url) == before
    path.write_bytes(b"\xef\xbb\xbf" + data.replace(b"\n", b"\r\n\r\n"))
    assert '"done": true' in run("import", "state", "--replace", "--json")
    assert deposit(url, None) == 2


@pytest.mark.parametrize("has_checksum", [True, False], ids=["current", "written by 0.2"])
def test_damaged_header_changes_nothing(run, url, tmp_path, has_checksum):
    rows = [
        Row("Cart", b"ben", "reminder", 1, b"late", b"", 0.1),
        Row("Till", b"", "reminder", 0, b"late", b"", 0.1),
        Row("Meter", b"", "reminder", "host", b"late", b"", 0.1),
        Row("Note", b"anna", "head", None, b"", b"x"),
    ]
    components = {
        "Cart": Declaration("sharded", 4), "Till": Declaration("singleton"), "Meter": Declaration("daemon per node"),
        "Note": Declaration("sharded", 9), "Idle": Declaration("sharded" + REMOVING, 2),
    }  # fmt: skip

    async def pages():
        yield rows

    path = tmp_path / "state"
    asyncio.run(write_archive(path, "ledger", components, pages(), StoreRecord()))
    data = path.read_bytes() if has_checksum else re.sub(rb',"checksum":"\w+"', b"", path.read_bytes())
    edits = [
        (b'"Cart"', b'"Basket"'), (b'"Cart"', b'"Idle"'), (b'"Till":{"kind":"singleton"},', b""),
        (b'"slots":4', b'"slots":64'), (b'"slots":9', b'"slots":0'), (b'"slots":9', b'"slot":9'),
        (b'"singleton"', b'"singelton"'), (b'"singleton"', b'"daemon per node"'), (b'"daemon per node"', b'"sharded"'),
        (b'"sharded","slots":9', b'"singleton"'),
    ]  # fmt: skip
    if has_checksum:  # the rows cannot reveal these
        edits += [(b'"Idle"', b'"Busy"'), (b'"slots":9', b'"slots":8'), (b"per node", b"per worker")]
    for old, new in edits:
        path.write_bytes(data.replace(old, new, 1))
        assert "is damaged" in run("import", "state", code=2), new
    assert rows_of(url) == []
    path.write_bytes(data)
    assert "4 rows, verified" in run("import", "state")


def test_mistakes_change_nothing(run, url, tmp_path):
    assert "has never run" in run("export", "state", code=2)
    deposit(url, None)
    before = rows_of(url)
    (tmp_path / "state").touch()
    assert "add --replace" in run("export", "state", code=1)
    for words, *arguments in (
        ("existing directory", "export", "missing/state"),
        ("nothing to migrate", "migrate"),
        ("is empty", "migrate", "--to-store="),
        ("COMPONENT=NUMBER", "migrate", "--slots=64"),
        ("expected one of Account", "migrate", "--slots=Cart=64"),
        ("expected 1 to", "migrate", "--slots=Account=0"),
        ("same cluster", "migrate", f"--to-url={url.replace('127.0.0.1', 'localhost')}", "--replace"),
        ("--store", "adopt"),
    ):
        assert words in run(*arguments, code=2)
    assert rows_of(url) == before
