"""An app is tied to its store, and a database to its cluster."""

import asyncio
import contextlib
import subprocess

import pytest

import quorate
from cli.running import QUORATE, invoke
from postgres.ledger import deposit, make_app
from postgres.test_conformance import bare_store
from quorate.errors import AccessDenied, ConfigError


def test_worker_with_another_store_or_none_is_refused(postgres, url, monkeypatch):
    store = postgres.store_url()
    assert deposit(url, store) == 1
    for other in (None, "cluster", postgres.store_url("never_created")):
        with pytest.raises(ConfigError, match=rf"keeps its state in postgresql://127.0.0.1:{postgres.port}/.*--store"):
            deposit(url, other)
    assert postgres.sql("SELECT to_regnamespace('never_created')") == ""
    with quorate.connect(url) as client:
        assert postgres.password.encode() not in client.get(".quorate/app/ledger/store").value
    monkeypatch.setenv("QUORATE_APP_STORE", f" {store.replace('postgresql:', 'Postgres+asyncpg:')}\n")
    assert deposit(url, None) == 2


def test_app_that_ran_without_a_record_stays_in_the_cluster(postgres, url):
    deposit(url, None)
    with quorate.connect(url) as client:
        assert client.delete(".quorate/app/ledger/store")  # as Quorate 0.1 leaves it
    with pytest.raises(ConfigError, match=r"keeps its state in the cluster.*quorate app migrate"):
        deposit(url, postgres.store_url())
    assert deposit(url, None) == 2


@pytest.mark.slow
def test_database_is_recognized_by_any_url_and_shared_by_apps(postgres, pgbouncer, url):
    assert deposit(url, pgbouncer.url) == 1
    assert deposit(url, postgres.store_url("quorate")) == 2
    assert deposit(url, postgres.url, name="other") == 1


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_first_workers_agree_on_one_store(postgres, url, isolation):
    stores = [f"{postgres.store_url()}&default_transaction_isolation={isolation}" for _ in range(2)] * 3

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            starts = (stack.enter_async_context(make_app()[0].run(url, store=store)) for store in stores)
            return await asyncio.gather(*starts, return_exceptions=True)

    outcomes = [type(outcome).__name__ for outcome in asyncio.run(main())]
    assert outcomes in (["Running", "ConfigError"] * 3, ["ConfigError", "Running"] * 3)


@pytest.mark.slow
def test_custom_store_is_recorded_by_its_identity(postgres, url):
    app, account = make_app()

    async def main():
        async with bare_store(postgres.store_url()) as store:
            store.identity = "first"
            for expected in (1, 2):
                async with app.run(url, store=store):
                    assert await account("anna").deposit(1) == expected
            store.identity = "second"
            for other in (store, None):
                with pytest.raises(ConfigError, match="keeps its state in the custom store first"):
                    await app.run(url, store=other).__aenter__()

    asyncio.run(main())


@pytest.mark.slow
def test_database_is_handed_to_a_new_cluster(postgres, url, tmp_path):
    store, new = postgres.limited_url(), f"{url}-new"
    app, account = make_app()

    def hand_over():
        with pytest.raises(ConfigError, match=r"belongs to another cluster.*quorate app adopt ledger"):
            deposit(new, store)
        subprocess.run(
            [*QUORATE, "app", "adopt", "ledger", "--url", new, "--store", store, "--leave-enqueued"],
            check=True,
            cwd=tmp_path,
        )
        with pytest.raises(ConfigError, match="8 slots"):
            deposit(new, store, slots=16)
        assert deposit(new, store) == 2

    async def main():
        async with app.run(url, store=store):
            await account("anna").deposit(1)
            await asyncio.to_thread(hand_over)
            with pytest.raises(ConfigError, match="handed to another cluster"):
                await account("anna").deposit(100)

    asyncio.run(main())
    with pytest.raises(ConfigError, match="belongs to another cluster"):
        deposit(url, store)
    assert deposit(new, store) == 3


@pytest.mark.slow
def test_cluster_whose_revisions_went_back_adopts_again(postgres, url, tmp_path):
    store = postgres.store_url("went_back")
    deposit(url, store)
    postgres.sql("UPDATE went_back.quorate_slots SET epoch = epoch + 1000000000")
    with pytest.raises(ConfigError, match=r"later epochs.*quorate app adopt"):
        deposit(url, store)
    assert invoke("app", "adopt", "ledger", "--url", url, "--store", store, cwd=tmp_path).exit_code == 0
    assert deposit(url, store) == 2


def test_role_without_its_schema_is_denied(postgres, url):
    with pytest.raises(AccessDenied, match="permission denied"):
        deposit(url, postgres.limited_url() + "_other")


@pytest.mark.parametrize(
    "store",
    [
        "mysql://anna:hunter2@HOST/db", "host=HOST password=hunter2", "postgresql://anna:1/hunter2@HOST/db",
        "postgresql://anna:a@hunter2@HOST/db", "postgresql://anna:1?hunter2@HOST", "postgresql://anna:#hunter2@HOST",
        "postgresql://anna:hunter2", "postgresql://HOST/db&password=hunter2", "postgresql://a:hunter2@HOST?schema=",
        'postgresql://a:hunter2@HOST?schema=a"b', "postgresql://a:hunter2@HOST?timeout=soon",
        "postgresql://a:hunter2@HOST?connections=0", "postgresql://a:hunter2@HOST?sslmode=maybe",
    ],
)  # fmt: skip
def test_invalid_url_is_refused_without_its_password(postgres, url, store):
    with pytest.raises(ConfigError, match="invalid") as caught:
        deposit(url, store.replace("HOST", f"127.0.0.1:{postgres.port}"))
    assert "hunter2" not in str(caught.value)
