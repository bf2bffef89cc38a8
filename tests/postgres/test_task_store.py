"""The suite of ``TaskStore`` on the table, directly and behind PgBouncer."""

import contextlib

import pytest

from app.tasks import test_task_stores as suite

globals().update({name: test for name, test in vars(suite).items() if name.startswith("test_")})


@contextlib.asynccontextmanager
async def open_table(url, app="shop"):
    """A store without a cluster."""
    from quorate.app.stores.postgres.catalog import Catalog
    from quorate.app.tasks.stores.postgres.store import PostgresTaskStore

    with contextlib.closing(Catalog(url, app)) as catalog:
        store = PostgresTaskStore(catalog, await catalog.register())
        try:
            yield store
        finally:
            await store.close()


@pytest.fixture(scope="module", params=["postgres", pytest.param("pgbouncer", marks=pytest.mark.slow)])
def store_url(request):
    return request.getfixturevalue(request.param).store_url("Tasks of-all.ü")


@pytest.fixture
def open_store(store_url, request):
    return lambda: open_table(store_url, request.node.name)
