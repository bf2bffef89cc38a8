"""The conformance suite on PostgreSQL: directly, behind PgBouncer, and on each set-up."""

import contextlib

import pytest

from quorate.testing import StateStoreSuite

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def bare_store(url, app="shop"):
    """A store without a cluster."""
    from quorate.app.stores.postgres.catalog import Catalog

    with contextlib.closing(Catalog(url, app)) as catalog:
        store = catalog.open_store(await catalog.register(), await catalog.claim("test"))
        try:
            await store.continuity.refresh()
            yield store
        finally:
            await store.close()


class TestPostgres(StateStoreSuite):
    @pytest.fixture(autouse=True)
    def database(self, postgres, request):
        self.url, self.app = postgres.store_url("Shared by-all.ü"), request.node.name

    def open_store(self):
        return bare_store(self.url, self.app)


class TestBehindPgBouncer(TestPostgres):
    @pytest.fixture(autouse=True)
    def database(self, pgbouncer):
        self.url, self.app = pgbouncer.store_url(), "shop"


class TestSetups(StateStoreSuite):
    @pytest.fixture(autouse=True)
    def database(self, setup):
        self.setup_database = setup

    @contextlib.asynccontextmanager
    async def open_store(self):
        async with self.setup_database() as (url, _), bare_store(url) as store:
            yield store
