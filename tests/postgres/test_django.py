"""The projects of tests/app/django on PostgreSQL, which is then the only service of their workers."""

import json
import subprocess
import uuid
from urllib.parse import urlsplit

import pytest

from app.django.test_isolation import test_tables_exist_without_migrations
from app.django.test_project import (
    test_backend_in_the_tests_of_a_project,
    test_own_task_is_enqueued_at_the_url_of_the_project_except_in_tests,
    test_task_of_a_killed_worker_runs_again,
    test_task_runs_later_unless_its_request_rolls_back,
    test_two_settings_and_two_commands_run_a_task,
    wait_for_status,
)
from app.support.django_project import TWO_SETTINGS, new_project

__all__ = [
    "test_backend_in_the_tests_of_a_project",
    "test_own_task_is_enqueued_at_the_url_of_the_project_except_in_tests",
    "test_tables_exist_without_migrations",
    "test_task_of_a_killed_worker_runs_again",
    "test_task_runs_later_unless_its_request_rolls_back",
    "test_two_settings_and_two_commands_run_a_task",
]

PASSWORD = "p@ss w/ord?&#%=+é"


@pytest.fixture
def project(postgres):
    """Its role is not a superuser, and its settings have options that only Django understands."""
    name, server = f"django_{uuid.uuid4().hex}", urlsplit(postgres.url)
    postgres.sql(f"CREATE ROLE {name} LOGIN CREATEDB PASSWORD '{PASSWORD}'")
    databases = {}
    for alias in ("default", "second"):
        postgres.sql(f"CREATE DATABASE {name}_{alias} OWNER {name}")
        databases[alias] = {
            "ENGINE": "django.db.backends.postgresql", "NAME": f"{name}_{alias}", "USER": name, "PASSWORD": PASSWORD,
            "HOST": server.hostname, "PORT": server.port,
            "OPTIONS": {"isolation_level": 2, "server_side_binding": alias == "second", "connect_timeout": 60},
        }  # fmt: skip
    databases["second"]["OPTIONS"] |= {"assume_role": name, "sslmode": "prefer", "options": "-c lock_timeout=60s"}
    with new_project() as project:
        project.configure(f"DATABASES = {databases!r}")
        yield project
        assert not list(project.folder.glob("*.quorate")), "no node is embedded"


def test_default_pool_has_a_connection_for_each_task(project):
    project.configure(f'{TWO_SETTINGS}DATABASES["default"]["OPTIONS"]["pool"] = True')
    project.manage("migrate")
    with project.shell() as shell, project.worker():
        shell("(results := [meet.enqueue() for _ in range(16)])")
        for number in range(16):
            wait_for_status(shell, f"results[{number}]", "SUCCESSFUL")


def test_queues_are_counted_with_and_without_a_worker(project):
    def read(*command):
        return json.loads(project.manage("quorate", "app", *command, "--json"))

    project.configure(f'{TWO_SETTINGS}TASKS["default"]["OPTIONS"] = {{"behind": 0}}')
    project.manage("migrate")
    with project.shell() as shell:
        with project.worker():
            shell("(result := add.enqueue(1))")
            wait_for_status(shell, "result", "SUCCESSFUL")
        shell("[add.enqueue(number) for number in range(3)]")
        [queue] = (document := read("queues", "django"))["queues"]
        assert (queue["name"], queue["incoming"], queue["is_behind"], document["notes"]) == ("default", 3, True, [])
        assert queue["no_worker"].endswith("start one with `python manage.py quorate_worker --queue default`")
        with project.start("manage.py", "quorate", "app", "status", stdout=subprocess.PIPE, text=True) as status:
            shown = status.communicate()[0]
        assert "no worker runs; start one with `python manage.py quorate_worker`" in shown
        assert "the queue default is behind: it has 3 waiting tasks" in shown
        with project.worker("--name=busy", "--stop-seconds=1"):
            shell("(result := misbehave.enqueue('hang'))")
            wait_for_status(shell, "result", "RUNNING")
            attempts = read("queues", "django", "default")["attempts"]
        assert ("shop.tasks.misbehave", "busy") in [(one["task"], one["worker"]) for one in attempts]
