"""Apps with nothing but the URL of PostgreSQL."""

import asyncio
import time

import pytest

import quorate
from app.support.replacement import check_default_timeouts_outlive
from postgres import ledger
from postgres.ledger import PATIENCE, command, deposit, eventually, make_app
from postgres.setups import role_of
from quorate.errors import ConfigError, InvalidArgument
from quorate.testing import run_app


@pytest.fixture
def url(postgres, monkeypatch):
    monkeypatch.delenv("QUORATE_APP_STORE", raising=False)
    return postgres.limited_url()


def heads(postgres, url):
    return int(postgres.sql(f"SELECT count(*) FROM {role_of(url)}.quorate_heads WHERE component = 'Account'"))


def test_every_name_of_the_default_store_means_the_database(postgres, url, monkeypatch):
    monkeypatch.setenv("QUORATE_URL", url)
    assert [deposit(None, store) for store in (None, "cluster", url)] == [1, 2, 3]
    assert heads(postgres, url) == 1
    with quorate.connect(url) as client:
        assert client.count(prefix=".quorate/app/ledger/state/") == 0


def test_app_can_name_another_store(postgres, url):
    store = postgres.limited_url()
    assert deposit(url, store) == 1
    assert heads(postgres, store) == 1
    for default in (None, "cluster"):
        with pytest.raises(ConfigError, match=f"keeps its state in postgresql.*schema={role_of(store)}"):
            deposit(url, default)


@pytest.mark.slow
def test_commands_find_the_state_without_a_store_option(url, tmp_path):
    deposit(url, None, 7)

    async def main():
        assert await command("state", "get", "ledger", "Account", "anna", "--url", url) == "7"
        assert "verified" in await command("export", "ledger", str(tmp_path / "state"), "--url", url)
        assert "verified" in await command("migrate", "ledger", "--slots=Account=4", "--url", url)

    asyncio.run(main())
    assert deposit(url, None, slots=4) == 8


def test_app_moves_from_nodes_and_back_without_a_copy(postgres, url, address):
    nodes = f"{address}/{role_of(url)}"
    assert deposit(nodes, url) == 1
    for old, new, balance in ((nodes, url, 2), (url, nodes, 3), (nodes, url, 4)):
        with pytest.raises(ConfigError, match=r"belongs to another cluster.*quorate app adopt"):
            deposit(new, url)
        row = postgres.sql(f"SELECT xmin, ctid FROM {role_of(url)}.quorate_heads")
        options = ["--url", new] + ["--store", url] * (new == nodes)
        assert "now belongs to this cluster" in asyncio.run(command("adopt", "ledger", "--leave-enqueued", *options))
        assert postgres.sql(f"SELECT xmin, ctid FROM {role_of(url)}.quorate_heads") == row
        assert deposit(new, url) == balance
        with pytest.raises(ConfigError, match="belongs to another cluster"):
            deposit(old, url)


@pytest.mark.slow
def test_state_in_nodes_is_migrated_into_the_database(postgres, url, address):
    nodes = f"{address}/{role_of(url)}"
    deposit(nodes, None, 5)
    assert "verified" in asyncio.run(command("migrate", "ledger", "--url", nodes, "--to-url", url))
    assert heads(postgres, url) == 1
    assert deposit(url, None) == 6


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_keys_of_a_silent_worker_move_after_its_lease(url, start_workers, fault):
    (worker,) = start_workers("first", program=ledger.__file__)
    app, account = make_app()

    async def main():
        async with app.connect(url):
            assert await account("anna").deposit(1) == 1
        getattr(worker, fault)()
        async with app.run(url, ttl=PATIENCE):
            assert await account("anna").deposit(1) == 2

    asyncio.run(main())


@pytest.mark.slow
def test_default_timeout_outlives_the_replacement_of_a_killed_worker(url, start_workers):
    check_default_timeouts_outlive("kill", url, start_workers)


@pytest.mark.slow
def test_command_for_a_stopped_app_tells_a_killed_worker_from_a_running_one(url, start_workers, tmp_path):
    (worker,) = start_workers("first", program=ledger.__file__, ttl=5.0)
    export = ("export", "ledger", str(tmp_path / "state"), "--url", url)
    assert "is running: stop its workers first (first)" in asyncio.run(command(*export))
    worker.kill()
    assert "verified" in asyncio.run(command(*export))


def test_worker_recovers_from_a_failover_that_loses_commits(asynchronous):
    pair, (app, account) = asynchronous, make_app()
    url = f"{pair.with_both_hosts(pair.primary.limited_url())}&max_lease=4"

    async def main():
        async with app.run(url, ttl=4) as running:
            assert await account("anna").deposit(1) == 1
            epochs = {owned.epoch for owned in running.host.owned.values()}
            await asyncio.to_thread(pair.catch_up)
            await asyncio.to_thread(pair.standby.stop)
            assert await account("anna").deposit(10) == 11
            failed_us = time.time_ns() // 1000
            await asyncio.to_thread(pair.fail_over)
            assert await account("anna").deposit(1) == 2
            await account("anna").transfer("ben", 2)
            await eventually(account("ben").balance, 2)
            assert min(owned.epoch for owned in running.host.owned.values()) > failed_us > max(epochs)

    asyncio.run(main())


def test_run_app_uses_a_temporary_schema(postgres):
    app, account = make_app()
    schemas = "SELECT count(*) FROM pg_namespace WHERE nspname LIKE 'quorate_test_%'"

    async def main():
        async with run_app(app, url=postgres.url, workers=2) as rig:
            assert postgres.sql(schemas) == "1"
            await account("anna").transfer("ben", 5)
            await account("ben").plan_bonus(86_400)
            await rig.clock.advance(86_400)
            assert (await account("ben").balance(), await account("ben").notes()) == (5, {"bonus": b"paid"})
        with pytest.raises(InvalidArgument, match="expected postgresql"):
            async with run_app(app, url="quorate://127.0.0.1"):
                pass

    asyncio.run(main())
    assert postgres.sql(schemas) == "0"
