"""A worker of the bank in a thread, and the command line beside it."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner

from app.conftest import address, url
from app.support.apps import admin_app
from postgres.conftest import cluster, installed
from quorate.app import Retry
from quorate.app.delivery import outbox, scheduler
from quorate.app.sync import SyncRunning
from quorate.cli import main
from quorate.testing import PostgresServer

__all__ = ["address", "cluster", "url"]

on_every_store = pytest.mark.parametrize(
    "store", ["cluster", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True
)


class Shell:
    """Runs `quorate app`. The first argument is split at spaces."""

    def __init__(self, url):
        self.url = url

    def run(self, command, *arguments, code=0, input=None):
        timeout = [] if "--timeout" in command else ["--timeout=30"]
        words = ["app", *command.split(), *timeout, *arguments]
        with ThreadPoolExecutor() as pool:  # Playwright runs an event loop in the thread of its test
            result = pool.submit(CliRunner().invoke, main, words, input, {"QUORATE_URL": self.url}, False).result()
        assert code in (None, result.exit_code), result.output
        return result

    def json(self, command, *arguments, **options):
        result = self.run(f"{command} --json", *arguments, **options)
        assert result.stdout, result.stderr
        return json.loads(result.stdout)

    def pages(self, command, field):
        pages = [self.json(command)]
        while pages[-1]["next"]:
            pages.append(self.json(command, "--after", pages[-1]["next"]))
        return [page[field] for page in pages]


@pytest.fixture
def shell(url):
    return Shell(url)


@pytest.fixture(scope="package")
def database():
    with installed(PostgresServer, {"fsync": "off"}) as server:
        yield server


@pytest.fixture
def store(request):
    is_postgres = getattr(request, "param", "") == "postgres"
    return request.getfixturevalue("database").store_url() if is_postgres else "cluster"


@pytest.fixture
def worker(url, store):
    with SyncRunning(lambda: admin_app.app.run(url, name="w1", store=store)) as running:
        yield running


@pytest.fixture
def impatient(monkeypatch):
    """Sets a message aside after its first failure, and lets later ones overtake it."""
    monkeypatch.setattr(outbox, "RETRY", Retry(attempts=1, pause=0.01, keep_order=False))
    monkeypatch.setattr(scheduler, "RETRY_SECONDS", 0.01)
