"""No way into PostgreSQL logs in although the environment demands a protection that the driver lacks."""

import asyncio

import pytest

import quorate
from app.support.django_project import TWO_SETTINGS, new_project
from cli.running import invoke
from postgres.ledger import deposit
from quorate.app.database.offline import measure_outbox_at

URL = "postgresql://shop@/shop?host=/nowhere"
REFUSAL = "cannot enforce PGCHANNELBINDING"


@pytest.fixture(autouse=True)
def demand(monkeypatch):
    monkeypatch.setenv("PGCHANNELBINDING", "require")


def test_clients_workers_and_commands_refuse(url, tmp_path):
    for enter in (
        lambda: quorate.connect(URL), lambda: deposit(URL, None), lambda: deposit(url, URL),
        lambda: asyncio.run(measure_outbox_at(URL, "shop", "db")),
    ):  # fmt: skip
        with pytest.raises(quorate.ConfigError, match=REFUSAL):
            enter()
    for words in (["status", "--url", URL], ["app", "adopt", "ledger", "--url", url, "--store", URL]):
        assert REFUSAL in " ".join(invoke(*words, cwd=tmp_path).output.split())


@pytest.mark.slow
def test_worker_of_django_refuses():
    with new_project() as project:
        entry = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": "/nowhere"}
        project.configure(f'{TWO_SETTINGS}\nDATABASES["default"] = {entry}')
        with pytest.raises(AssertionError, match=REFUSAL):
            project.manage("quorate_worker")
