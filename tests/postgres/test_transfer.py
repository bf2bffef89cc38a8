"""Export, import and migrate with a database."""

import itertools

import pytest

from app.admin import test_transfer as shared
from app.admin.test_transfer import check, failing_after, fill, rows_of, run
from postgres.ledger import deposit
from quorate.app.admin.stopped import StoppedApp
from quorate.app.stores.cluster import ClusterRows
from quorate.errors import ConfigError

__all__ = ["run"]


class TestTransfer(shared.TestTransfer):
    @pytest.fixture
    def new_store(self, postgres):
        return postgres.limited_url

    @pytest.fixture
    def writers(self):
        from quorate.app.stores.postgres.catalog import Catalog
        from quorate.app.stores.postgres.store import PostgresStore

        return [(StoppedApp, "_write"), (ClusterRows, "_write"), (Catalog, "assign"), (PostgresStore, "restore")]

    def test_state_moves_into_the_database_and_back(self, run, url, pgbouncer):
        store = pgbouncer.store_url()
        fill(url, None)
        before = rows_of(url, "state/")
        run("migrate", "--to-store", store, "--slots=Account=64")
        assert rows_of(url, "state/") == before
        with pytest.raises(ConfigError, match="keeps its state in postgresql"):
            deposit(url, None, slots=64)
        assert "keeps its state in postgresql" in run("export", "state", code=2)
        check(url, store, 64)
        run("migrate", "--to-store", store, "--slots=Account=64", "--replace")  # must not copy the outdated rows again
        assert "add --replace" in run("migrate", "--store", store, "--to-store=cluster", code=1)
        run("migrate", "--store", store, "--to-store=cluster", "--replace")
        assert deposit(url, None, slots=64) == 99

    def test_migration_can_be_repeated_after_any_write(self, run, url, new_store, writers):
        source = "cluster"
        fill(url, source)
        for count in itertools.count(1):
            arguments = ("migrate", "--store", source, "--to-store", source := new_store(), f"--slots=Account={count}")
            with failing_after(count, writers):
                if "interrupted" not in run(*arguments, code=None):
                    break
            run(*arguments)
        assert count > 6
        check(url, source, count)

    def test_interrupted_migration_can_be_given_up(self, run, url, new_store, writers):
        store = new_store()
        fill(url, None)
        with failing_after(1, writers[-1:]):
            run("migrate", "--to-store", store, "--slots=Account=3", code=1)
        for place in ((url, None), (url, store), (f"{url}-new", store)):
            with pytest.raises(ConfigError):
                deposit(*place)
        assert "has not finished" in run("adopt", f"--url={url}-new", "--store", store, code=1)
        run("migrate", "--to-store=cluster")
        check(url, None)

    def test_database_is_not_copied_onto_itself(self, run, url, postgres, pgbouncer):
        store, alias = postgres.store_url("itself"), pgbouncer.store_url("itself")
        deposit(url, store)
        run("migrate", "--store", store, "--to-store", alias, "--replace")
        run("migrate", "--store", store, f"--to-url={url}-new", "--to-store", alias, "--replace")  # hands it over
        assert deposit(f"{url}-new", store) == 2

    def test_outdated_backup_is_not_taken_for_the_database(self, run, url, postgres):
        original, backup = (f"{postgres.url.removesuffix('postgres')}{name}" for name in ("original", "backup"))
        postgres.sql("CREATE DATABASE original")
        deposit(url, original)
        postgres.sql("CREATE DATABASE backup TEMPLATE original")
        deposit(url, original)
        assert "with other state" in run("migrate", "--store", original, "--to-store", backup, code=1)

    def test_read_only_database_can_be_exported(self, run, url, new_store):
        store = new_store()
        deposit(url, store)
        assert "verified" in run("export", "state", "--store", f"{store}&default_transaction_read_only=on")
