"""Real PostgreSQL servers. Without one, the tests of this folder are skipped with the reason."""

import functools

import pytest

from app.conftest import address, patient_handshakes, start_workers, url
from backends.setups import installed
from postgres.setups import SETUPS
from quorate.testing import PgBouncer, PostgresServer, ProcessCluster
from quorate.testing.postgres import PostgresPair

__all__ = ["address", "patient_handshakes", "start_workers", "url"]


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


@pytest.fixture
def long_leases(monkeypatch):
    """Let the sessions of plain writes outlast a stopped standby, for which their renewals wait."""
    monkeypatch.setattr("quorate.backends.sessions.Sessions.default_ttl", 60.0)


@pytest.fixture(params=SETUPS)
def setup(request):
    """Each set-up in turn, as a function that returns its context manager."""
    return functools.partial(request.param, request.getfixturevalue)


@pytest.fixture(scope="module")
def cluster():
    with ProcessCluster(1, durability="memory") as cluster:
        yield cluster
