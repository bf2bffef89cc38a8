"""The programs of the guide "Embed a node", under the real servers, as the third voter of a cluster."""

import http.client
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from app.test_uwsgi import UWSGI, require_uwsgi
from app.test_uwsgi import serve as serve_uwsgi
from autopilot.fleet import PATIENCE, STEADY
from autopilot.test_real_sharing import configuration_index, wait_until_left
from cli.running import invoke
from polling import until

GUIDE = (Path(__file__).parents[2] / "docs/guide/embedding.md").read_text(encoding="utf-8")
PROGRAMS = dict(re.findall(r"^```python\n# (\S+)\n(.*?)^```", GUIDE, re.M | re.S))
COMMANDS = {command.split()[0]: command for command in re.findall(r"^```sh\n(.*)$", GUIDE, re.M)}
LISTEN = {"gunicorn": "--bind=fd://{}", "uvicorn": "--fd={}", "uwsgi": "--http-socket=fd://{}", "celery": ""}
PATIENT = f"""
import quorate.api.sharing
quorate.api.sharing.RESPAWN_SECONDS = {PATIENCE}
node.wait_ready({PATIENCE})
"""
"""For a worker that is recycled. Its successor may take long to start on a busy machine."""
SLOW_IMPORT = f"""
import os, time, quorate.api.sharing
quorate.api.sharing.IMPORT_SECONDS = {PATIENCE}
time.sleep(2 * quorate.api.sharing.RESPAWN_SECONDS)
"""
PROCNAME = """
import ctypes, pathlib, uwsgi
start, end = map(int, pathlib.Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
ctypes.memmove(start, (b"uWSGI worker %d" % uwsgi.worker_id()).ljust(end - start, b"\\0"), end - start)
"""
"""What --auto-procname does in uWSGI's own executable. Under pyuwsgi, it changes only a copy of the command line."""
SIBLINGS = """
from pathlib import Path
from quorate._process.system import find_siblings

def application(request, respond):
    respond("200 OK", [])
    return [b"%s has %d siblings" % (Path("/proc/self/cmdline").read_bytes().strip(b"\\0 "), len(find_siblings()))]
"""
BROKER = """
app.conf.broker_url = "filesystem://"
app.conf.broker_transport_options = {"data_folder_in": "broker", "data_folder_out": "broker"}
"""

slow = pytest.mark.slow


@pytest.fixture
def site(fleet):
    """The voters a and b, and the guide's programs with the address of the node w."""
    assert invoke("secret", "new", "cluster.key", cwd=fleet.folder).exit_code == 0
    fleet.settings |= {"size": 1, "config": STEADY, "secret": fleet.folder / "cluster.key"}
    fleet.run("a")
    fleet.run("b")
    fleet.hosts["w"] = "127.0.0.200"
    place = f'"w", peers="{fleet.address("a")}", listen="{fleet.address("w")}", size=1, config=quorate.{STEADY!r}'
    for name, program in PROGRAMS.items():
        program = program.replace('peers="shop.internal:7400"', place)
        (fleet.folder / name).write_text(program.replace('"visits")', f'"visits", timeout={PATIENCE})'))
    return fleet


def extend(site, name, code):
    with (site.folder / name).open("a") as program:
        program.write(code)


@contextmanager
def serve(site, name, options=""):
    """Run a server until its node votes. Yield its process, and a function that counts a visit."""
    if name == "uwsgi":
        require_uwsgi()

    def visit():
        connection = http.client.HTTPConnection(*listener.getsockname(), timeout=PATIENCE)
        try:
            connection.request("GET", "/")
            return int(connection.getresponse().read())
        finally:
            connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = shlex.split(f"{COMMANDS[name]} {options} {LISTEN[name].format(listener.fileno())}")
        server = subprocess.Popen(
            [*UWSGI, *command[1:]] if name == "uwsgi" else [sys.executable, "-m", *command],
            cwd=site.folder,
            env=os.environ | {"HOME": str(site.folder)},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            site.settle("abw")
            yield server, visit
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()


def check_sigterm_hands_the_vote_on(site, server):
    server.terminate()
    assert server.wait(PATIENCE) in (0, -signal.SIGTERM)
    # Otherwise the node would stay a member for an hour.
    wait_until_left(site)


def workers_of(server):
    return set(subprocess.run(["ps", "-o", "pid=", "--ppid", str(server.pid)], capture_output=True).stdout.split())


@pytest.mark.parametrize(
    ("name", "options"),
    [
        pytest.param("gunicorn", "", marks=slow),
        ("gunicorn", "--preload"),
        pytest.param("gunicorn", "--worker-class=gthread --threads=2", marks=slow),
        ("uvicorn", "--workers=1"),
        pytest.param("uvicorn", "", marks=slow),
        pytest.param("uwsgi", "", marks=slow),
    ],
)
def test_web_server_hands_the_vote_on_at_sigterm(site, name, options):
    with serve(site, name, options) as (server, visit):
        assert [visit() for _ in range(3)] == [1, 2, 3]
        check_sigterm_hands_the_vote_on(site, server)


def test_celery_keeps_the_members_while_it_recycles_and_hands_the_vote_on_at_sigterm(site):
    (site.folder / "broker").mkdir()
    extend(site, "tasks.py", BROKER)
    with serve(site, "celery", "--max-tasks-per-child=1") as (server, _), site.nodes["a"].client() as client:
        index = configuration_index(site)
        send = "import tasks; [tasks.count_visit.delay() for _ in range(3)]"
        subprocess.run([sys.executable, "-c", send], cwd=site.folder, check=True)
        until(lambda: client.increment("visits", 0, timeout=PATIENCE) == 3, PATIENCE)
        assert configuration_index(site) == index
        check_sigterm_hands_the_vote_on(site, server)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("gunicorn", ""),
        pytest.param("gunicorn", "--preload --workers=1", marks=slow),
        pytest.param("uwsgi", "", marks=slow),
    ],
)
def test_recycled_workers_change_no_members(site, name, options):
    extend(site, "web.py", PATIENT)
    no_minimum_age = "--min-worker-lifetime=0" if name == "uwsgi" else ""
    with serve(site, name, f"{options} --max-requests=10 {no_minimum_age}") as (server, visit):
        visit()
        index, workers = configuration_index(site), workers_of(server)
        assert [visit() for _ in range(40)] == list(range(2, 42))
        assert workers_of(server) != workers
        assert configuration_index(site) == index


def test_uwsgi_worker_finds_its_siblings_although_each_has_its_own_name(tmp_path):
    with serve_uwsgi(PROCNAME + SIBLINGS, "--module=web --lazy-apps", "", tmp_path) as get:
        until(lambda: re.fullmatch(r"uWSGI worker [12] has 1 siblings", get("/")), PATIENCE)


@slow
def test_uwsgi_reload_changes_no_members_although_each_worker_has_its_own_name(site):
    program = site.folder / "web.py"
    program.write_text(f"{PROCNAME}{SLOW_IMPORT}{program.read_text()}os.mkdir(f'loaded-{{os.getpid()}}')")
    with serve(site, "uwsgi", "") as (server, visit):
        until(lambda: len(list(site.folder.glob("loaded-*"))) == 2, PATIENCE)
        index, workers = configuration_index(site), workers_of(server)
        for worker in workers:
            os.kill(int(worker), signal.SIGHUP)
        until(lambda: len(list(site.folder.glob("loaded-*"))) == 4, PATIENCE)
        assert visit()
        assert configuration_index(site) == index


@slow
def test_reload_changes_no_members_although_the_import_is_slow(site):
    program = site.folder / "web.py"
    program.write_text(f"{SLOW_IMPORT}{program.read_text()}os.mkdir(f'loaded-{{os.getpid()}}')")
    with serve(site, "gunicorn") as (server, visit):
        until(lambda: len(list(site.folder.glob("loaded-*"))) == 2, PATIENCE)
        index, workers = configuration_index(site), workers_of(server)
        server.send_signal(signal.SIGHUP)
        until(lambda: visit() and not workers_of(server) & workers, PATIENCE)
        assert visit()
        assert configuration_index(site) == index
