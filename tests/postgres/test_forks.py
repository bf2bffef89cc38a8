"""Forks of processes whose only service is PostgreSQL. Unlike that of a cluster, its client needs Python's threads."""

import uuid

import pytest

from app.test_forks import run_host
from app.test_uwsgi import sent, test_each_enqueued_task_runs

__all__ = ["sent", "test_each_enqueued_task_runs"]

pytestmark = pytest.mark.slow


@pytest.fixture
def url(postgres):
    return f"{postgres.url}{'&' if '?' in postgres.url else '?'}schema=forks_{uuid.uuid4().hex}"


def test_child_has_its_own_connections_to_the_app(url, tmp_path):
    states = ["ids", "connection_of_enqueue", "ids_of_an_attempt", "sync_connection", "worker", "busy_threads"]
    assert run_host("forking_host.py", "libc", *states, url=url, folder=tmp_path) == (0, "")
