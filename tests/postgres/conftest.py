"""Real PostgreSQL servers. Without one, the tests of this folder are skipped with the reason."""

import functools
import os
from pathlib import Path

import pytest

from app.conftest import address, start_workers, url
from postgres.setups import SETUPS
from quorate.errors import Unsupported
from quorate.testing import PgBouncer, PostgresServer, ProcessCluster
from quorate.testing.postgres import PostgresPair

__all__ = ["address", "start_workers", "url"]


def installed(kind, *arguments, **options):
    """Return a server that is not started yet, or skip the test."""
    pytest.importorskip("asyncpg")
    if not Path(os.environ.get("QUORATE_SERVERS") or ".").exists():
        pytest.skip("PostgreSQL is hidden with the other servers, because the directory QUORATE_SERVERS does not exist")
    try:
        return kind(*arguments, **options)
    except Unsupported as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="session", autouse=True)
def postgres():
    """A test that disturbs this server repairs it. Killing processes loses nothing without fsync."""
    with installed(PostgresServer, {"fsync": "off"}) as server:
        yield server


@pytest.fixture(scope="session")
def pgbouncer(postgres):
    with installed(PgBouncer, postgres) as server:
        yield server


@pytest.fixture(scope="session")
def standby(postgres):
    with postgres.standby() as server:
        yield server


@pytest.fixture(scope="session")
def synchronous():
    with installed(PostgresPair, {"fsync": "off"}) as pair:
        yield pair


@pytest.fixture(scope="session")
def asynchronous():
    with installed(PostgresPair, {"fsync": "off"}, is_synchronous=False) as pair:
        yield pair


@pytest.fixture(params=SETUPS)
def setup(request):
    """Each set-up in turn, as a function that returns its context manager."""
    return functools.partial(request.param, request.getfixturevalue)


@pytest.fixture(scope="module")
def cluster():
    with ProcessCluster(1, durability="memory") as cluster:
        yield cluster
