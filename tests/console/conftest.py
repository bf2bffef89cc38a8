"""The console is tested on the same bank as the commands, so that the tests can compare the two."""

import pytest

from app.admin.conftest import address, cluster, database, impatient, shell, store, url, worker
from cli.running import PATIENCE

__all__ = ["address", "cluster", "database", "impatient", "shell", "store", "url", "worker"]


@pytest.fixture(autouse=True)
def patient_pages(monkeypatch):
    """Let pages wait for their reads, so that a slow machine gets no page that only shows progress."""
    pytest.importorskip("quorate.console.server", exc_type=ImportError)
    for name in ("bulk.WAIT_SECONDS", "queues.WAIT_SECONDS", "runs.SEARCH_SECONDS"):
        monkeypatch.setattr(f"quorate.console.{name}", PATIENCE)
