"""Workers, a web process, commands and the console on machines that reach only PostgreSQL, with default settings."""

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import pytest

from app.support.django_project import TWO_SETTINGS, new_project
from backends.setups import installed
from polling import until
from postgres.haproxy import haproxy
from postgres.hosts import HUB, NETWORKS, SAME_HOST, SAME_PORT, Hub, HubPgBouncer, HubPostgres, inside
from postgres.setups import role_of
from python_path import python_path

pytestmark = pytest.mark.slow

PATIENCE = 180
TESTS = Path(__file__).parents[1]


class Host:
    """A hosting service, on which each process gets a new machine."""

    def __init__(self, stack, folder, setup):
        self.stack, self.folder, self.machines = stack, folder, {}
        self.hub = Hub(stack, setup if setup in NETWORKS else "dropped")
        self.postgres = stack.enter_context(installed(HubPostgres, {"fsync": "off"}))
        url = self.postgres.limited_url()
        if setup == "pgbouncer":
            url = stack.enter_context(HubPgBouncer(self.postgres, pool_size=20)).route(url)
        self.url = url.replace("127.0.0.1", HUB)
        if setup == "haproxy":
            server = f"127.0.0.1:{self.postgres.port}"
            self.url = url.replace(server, stack.enter_context(haproxy(server, HUB)))

    def start(self, *arguments, machine=None, **options):
        environment = os.environ | {"QUORATE_URL": self.url, "PYTHONPATH": python_path(TESTS)}
        with inside(machine := machine or self.hub.new_machine()):
            command = [sys.executable, "-m", *arguments]
            process = subprocess.Popen(command, cwd=self.folder, env=environment, text=True, **options)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        self.machines[process] = machine
        return process

    def start_workers(self, count, *options):
        logs = [self.folder / f"{len(self.machines) + number}.log" for number in range(count)]
        files = [self.stack.enter_context(log.open("wb")) for log in logs]
        workers = [
            self.start("quorate", "app", "run", "postgres.hosted_app:app", *options, stderr=file) for file in files
        ]
        until(lambda: all(b"worker started" in log.read_bytes() for log in logs), PATIENCE)
        return workers

    def start_web(self):
        web = self.start("postgres.hosted_app", stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def request(line):
            print(line, file=web.stdin, flush=True)
            assert web.stdout.readline() == "done\n"

        return request

    def command(self, line):
        arguments = ("quorate", "app", *line.split(), f"--timeout={PATIENCE}")
        return self.start(*arguments, machine=self.hub.laptop, stdout=subprocess.PIPE).communicate()[0]

    def wait_until_healthy(self):
        def read_workers():
            [status] = json.loads(self.command("status --json"))["apps"]
            print(status["health"])
            is_settled = not any(component["moving"] for component in status["components"])
            is_tunneled = all(worker["tunnel"] for worker in status["workers"])
            return status["health"]["status"] == "healthy" and is_settled and is_tunneled and status["workers"]

        return until(read_workers, PATIENCE)

    def attempts(self, name):
        path = self.folder / f"{name}.attempts"
        return [int(line) for line in path.read_bytes().split()] if path.exists() else []

    def begin(self, request, task, name):
        """Start a task, and return the worker that executes it."""
        request(f"start {task} {name}")
        [pid] = until(lambda: self.attempts(name), PATIENCE)
        return next(process for process in self.machines if process.pid == pid)

    def count_signs(self):
        return int(self.postgres.sql("SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE '%tunnel%'"))

    def switch_to_second_role(self):
        """Grant what the manual of Quorate 0.6 lists, before the tunnel's table exists."""
        owner, second = role_of(self.url), role_of(self.postgres.limited_url())
        stop(self.start_workers(1))
        self.postgres.sql(
            f"DROP TABLE {owner}.quorate_tunnel; DROP PROCEDURE {owner}.quorate_tunnel_exchange",
            f"GRANT USAGE ON SCHEMA {owner} TO {second}",
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {owner} TO {second}",
        )
        stop(self.start_workers(1))
        self.url = self.url.replace(f"//{owner}:", f"//{second}:")


@pytest.fixture
def host(setup, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Host(stack, tmp_path, setup)


def stop(workers):
    for worker in workers:
        worker.terminate()
    assert {worker.wait(PATIENCE) for worker in workers} == {0}


def check_console(host):
    console = host.start("quorate", "console", machine=host.hub.laptop, stdout=subprocess.PIPE)
    link = next(match[0] for line in console.stdout if (match := re.search(r"http://\S+", line)))
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())

    def read(url):
        with inside(host.hub.laptop), browser.open(url, timeout=PATIENCE) as response:
            return response.read().decode()

    with inside(host.hub.laptop), browser.open(link, timeout=PATIENCE) as response:
        first_page = response.url
    until(
        lambda: " · tunnel" in (page := read(urljoin(first_page, "app?app=hosted"))) and "healthy" in page.lower(),
        PATIENCE,
    )
    console.kill()


@pytest.mark.parametrize("setup", [*NETWORKS, "pgbouncer", "second role"])
def test_usual_app_runs_through_a_deployment_a_kill_and_a_restart(host, setup):
    if setup == "second role":
        host.switch_to_second_role()
    old, request = host.start_workers(3), host.start_web()
    request("use_everything")
    addresses = {worker["address"] for worker in host.wait_until_healthy()}
    assert addresses == {f"{SAME_HOST}:{SAME_PORT}"} if setup == "same address" else len(addresses) == 3
    request("use_streams_and_the_largest_value")
    request("delay_tasks")
    assert "50" in host.command("runs cancel hosted --stage=delayed --yes")
    assert json.loads(host.command("queues hosted --json"))["queues"][0]["unreachable"] is None
    check_console(host)

    host.begin(request, "hold", "deployment")
    host.start_workers(3)
    for worker in old:
        worker.terminate()
    request("finish hold deployment")
    request("use_everything")
    assert {worker.wait(PATIENCE) for worker in old} == {0}

    host.begin(request, "hold", "kill").kill()
    request("finish hold kill")
    request("use_everything")

    host.begin(request, "hold", "restart")
    host.postgres.stop()
    until(lambda: sum(b"lost its session" in log.read_bytes() for log in host.folder.glob("*.log")) >= 2, PATIENCE)
    host.postgres.restart()
    request("use_everything")
    request("finish hold restart")
    assert [len(host.attempts(name)) for name in ("deployment", "kill", "restart")] == [1, 2, 1]


@pytest.mark.parametrize("setup", NETWORKS)
def test_frozen_worker_is_waited_for_and_a_vanished_one_is_not(host):
    host.start_workers(2)
    request = host.start_web()
    host.wait_until_healthy()
    host.begin(request, "freeze", "20")  # longer than the two leases for which a new worker waits anyway
    request("finish freeze 20")
    assert len(host.attempts("20")) == 1

    request("use_everything")
    until(lambda: host.count_signs() == 3)
    host.hub.unplug(host.machines[host.begin(request, "hold", "vanish")])
    until(lambda: host.count_signs() < 3)
    request("finish hold vanish")
    assert len(host.attempts("vanish")) == 2


@pytest.mark.parametrize("setup", ["haproxy"])
def test_worker_that_vanishes_behind_a_proxy_is_not_waited_for(host):
    host.start_workers(2, "--listen=none", "--frozen-seconds=3600")
    request = host.start_web()
    host.hub.unplug(host.machines[host.begin(request, "hold", "vanish")])
    until(lambda: len(host.attempts("vanish")) == 2, PATIENCE)
    until(lambda: (host.folder / "0.log").read_bytes().count(b"is behind a proxy") == 1, PATIENCE)


@pytest.mark.parametrize("setup", ["dropped"])
def test_idle_timeout_of_the_server_repeats_no_frozen_task(host):
    if int(host.postgres.sql("SHOW server_version_num")) >= 140000:
        host.postgres.sql(f"ALTER ROLE {role_of(host.url)} SET idle_session_timeout = '10s'")
    host.start_workers(2, "--listen=none")
    request = host.start_web()
    host.begin(request, "freeze", "40")
    until(lambda: "a proxy in front of the database" in host.command("status --json"))
    request("finish freeze 40")
    assert len(host.attempts("40")) == 1


@pytest.mark.parametrize("setup", ["dropped"])
def test_changed_password_is_logged_rarely_and_blames_no_port(host):
    host.start_workers(2, "--listen=none")
    host.wait_until_healthy()
    role, log, started_at = role_of(host.url), host.folder / "0.log", time.monotonic()
    host.postgres.sql(
        f"ALTER ROLE {role} PASSWORD 'changed'",
        f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'",
    )
    until(lambda: log.read_bytes().count(b"cannot join") >= 3, PATIENCE)
    text = log.read_text(encoding="utf-8")
    assert text.count("WARNING") < time.monotonic() - started_at
    assert "restart this process with the new URL" in text
    assert "ports" not in text


@pytest.mark.parametrize("setup", [*NETWORKS, "pgbouncer"])
def test_django_project_runs_through_a_deployment_a_kill_and_a_restart(host):
    url, project = urlsplit(host.url), host.stack.enter_context(new_project())
    host.postgres.sql(f"CREATE DATABASE shop OWNER {url.username}")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "HOST": HUB, "PORT": url.port}
    database |= {"USER": url.username, "PASSWORD": url.password}
    project.configure(f"{TWO_SETTINGS}DATABASES = {{'default': {database!r}}}")
    project.manage("migrate")
    guide = (TESTS.parent / "docs/guide/containers.md").read_text(encoding="utf-8")
    of_procfile = shlex.split(re.search("^worker: python (.*)", guide, re.MULTILINE)[1])

    def on_new_machine(process):
        with inside(host.hub.new_machine()):
            return host.stack.enter_context(process)

    def run_tasks(meanwhile):
        shell("connection.close(), (results := [add.enqueue(number, 1) for number in range(40)])")
        meanwhile()
        values = "connection.close() or [result.refresh() or result.return_value for result in results]"
        until(lambda: shell(values) == str(list(range(1, 41))), PATIENCE)

    def start_workers(*arguments):
        workers = [on_new_machine(project.start(*arguments, stderr=subprocess.PIPE)) for _ in range(3)]
        assert all(any(b"worker started" in line for line in worker.stderr) for worker in workers)
        for worker in workers:
            threading.Thread(target=worker.stderr.read, daemon=True).start()
        return workers

    shell, old = on_new_machine(project.shell()), start_workers("manage.py", "quorate_worker")
    run_tasks(lambda: None)
    new = start_workers(*of_procfile)
    for event in (lambda: stop(old), new[0].kill, host.postgres.restart):
        run_tasks(event)
