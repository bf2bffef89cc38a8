"""Under uWSGI, which forks its workers without Python's fork hooks. It needs the package pyuwsgi."""

import asyncio
import contextlib
import importlib.util
import json
import os
import re
import signal
import socket
import subprocess
import sys

import httpx
import pytest

from app.django.test_project import CONNECT_BEFORE_THE_FORK, make_immediate
from app.support.django_project import TWO_SETTINGS, new_project
from app.support.paths import APPS
from app.tasks.test_enqueuing_processes import sent, work_off
from cli.running import PATIENCE, is_alive
from polling import until

__all__ = ["sent"]

UWSGI = [sys.executable, "-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"]
SITE = """
import os
import quorate
from enqueue_app import app, send

client = quorate.connect()
{at_import}

def application(request, respond):
    with client.lock("page"):
        send.enqueue(request["QUERY_STRING"])
    respond("200 OK", [])
    return [b"%d" % os.getpid()]
"""
WORKER = """
import asyncio
from enqueue_app import app, fan_out_on_a_loop

async def work():
    async with app.run(processes=1):
        return await fan_out_on_a_loop.at(timeout=60).execute()

def application(request, respond):
    id = asyncio.run(work())
    respond("200 OK", [])
    return [id.encode()]
"""
RESUMING_SITE = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from quorate._process.forks import after_fork, resume_in_child

def start_thread():
    threading.Thread(target=threading.Event().wait, name="resumed", daemon=True).start()

def report():
    threads = [thread.name for thread in threading.enumerate() if thread.daemon]
    ThreadPoolExecutor().submit(__import__, "colorsys").result()  # needs the import lock
    with open(f"{os.getpid()}.tmp", "w") as file:
        print(*calls, *threads, end="", file=file)
    os.rename(file.name, f"{os.getpid()}.report")
    threading.Event().wait()

calls, application = [], print
os.register_at_fork(after_in_child=lambda: calls.append("told"))
after_fork(lambda: resume_in_child(start_thread))
sys.setswitchinterval(1000)  # so that the thread is idle when start() returns
start_thread()
"""
LIST_THREADS = """
def application(request, respond):
    respond("200 OK", [])
    started_here = set(threading.enumerate()) - inherited
    return [thread.name.encode() for thread in started_here]

inherited = set(threading.enumerate())
"""
WARNING_SITE = """
import ctypes, os, sys, threading, uwsgi
import quorate._process.forks

application = print
sys.setswitchinterval(1000)  # so that the thread is idle when start() returns
if "no-thread" not in uwsgi.opt:
    threading.Thread(target=threading.Event().wait, daemon=True).start()
if uwsgi.worker_id() and ctypes.PyDLL(None).fork() == 0:  # as a library does to start a program
    os._exit(0)
uwsgi.log("site is loaded")
"""
AT_IMPORT = {
    "closed connection": "with app.connect_sync(): send.enqueue('import')",
    "plain enqueue": "send.enqueue('import')",
    "threads": "running = app.connect_sync().open(); settings = client.mapping('settings/'); send.enqueue('import')",
}
OPTIONS = {
    "no threads": "--module=web",
    "threads": "--module=web --threads=2",
    "hooks": "--module=web --enable-threads --py-call-uwsgi-fork-hooks",
    "subinterpreter": "--enable-threads --manage-script-name --mount=/other=wsgiref.simple_server:demo_app "
    "--mount=/site=web:application",
}
OPTIONS["single interpreter"] = f"{OPTIONS['subinterpreter']} --single-interpreter"
IN_THE_GATE = [("closed connection", "no threads"), ("threads", "no threads"), ("threads", "threads")]


def require_uwsgi():
    if not importlib.util.find_spec("pyuwsgi"):  # an import would make this process look like a host of uWSGI
        pytest.skip("could not import 'pyuwsgi'")


@contextlib.contextmanager
def serve(site, options, url, folder):
    """Start uWSGI with two workers, and yield a function that requests a page."""
    require_uwsgi()
    (folder / "web.py").write_text(site, encoding="utf-8")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [*UWSGI, "--master", "--processes=2", "--need-app", "--die-on-term",
             f"--http-socket=fd://{listener.fileno()}", f"--pythonpath={APPS}",
             *options.split()],
            cwd=folder, env={**os.environ, "QUORATE_URL": url}, pass_fds=[listener.fileno()], start_new_session=True,
        )  # fmt: skip
    try:
        with httpx.Client(timeout=PATIENCE, trust_env=False, headers={"Connection": "close"}) as web:
            yield lambda path: web.get(address + path).raise_for_status().text
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def enqueue_in_each_worker(at_import, options, url, folder):
    """Enqueue, and kill workers, so that others answer and the master forks again. Return the texts."""
    texts = ["import"]
    with serve(SITE.format(at_import=AT_IMPORT[at_import]), OPTIONS[options], url, folder) as get:
        for _ in range(3):
            for _ in range(5):
                texts.append(f"mail{len(texts)}")
                worker = int(get(f"/site?{texts[-1]}"))
            os.kill(worker, signal.SIGKILL)
            until(lambda worker=worker: not is_alive(worker))
    return texts


@pytest.mark.parametrize(
    ("at_import", "options"),
    [
        pytest.param(at_import, options, marks=() if (at_import, options) in IN_THE_GATE else pytest.mark.slow)
        for at_import in AT_IMPORT
        for options in OPTIONS
    ],
)
def test_each_enqueued_task_runs(at_import, options, sent, url, tmp_path, capfd):
    asyncio.run(work_off(url, sent, enqueue_in_each_worker(at_import, options, url, tmp_path)))
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.parametrize(
    "options",
    [
        "--enable-threads",
        "--py-call-uwsgi-fork-hooks",
        "--py-call-uwsgi-fork-hooks --enable-threads",
        "--py-call-uwsgi-fork-hooks --enable-threads --py-call-osafterfork",
        "--py-call-uwsgi-fork-hooks --python-worker-override=report.py",
    ],
)
def test_python_is_told_once_and_before_threads_resume(options, tmp_path):
    (tmp_path / "report.py").write_text("import web; web.report()", encoding="utf-8")
    site = RESUMING_SITE if "report.py" in options else f"{RESUMING_SITE}import uwsgi; uwsgi.post_fork_hook = report"
    with serve(site, f"--module=web {options}", "", tmp_path):
        until(lambda: len(list(tmp_path.glob("*.report"))) == 2)
    assert [path.read_text(encoding="utf-8") for path in tmp_path.glob("*.report")] == ["told resumed"] * 2


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (OPTIONS["subinterpreter"], ["--single-interpreter"]),
        ("--mount=/site=web:application --mount=/other=wsgiref.simple_server:demo_app", ["--single-interpreter"]),
        (f"{OPTIONS['subinterpreter']} --set=no-thread=1", []),
        (f"{OPTIONS['subinterpreter']} --lazy-apps", []),
        (OPTIONS["single interpreter"], []),
        (f"{OPTIONS['threads']} --py-call-uwsgi-fork-hooks", []),
    ],
)
def test_master_warns_once_if_workers_can_hang(options, advice, tmp_path):
    log = tmp_path / "uwsgi.log"
    log.touch()
    with serve(WARNING_SITE, f"{options} --logto={log.name}", "", tmp_path):
        until(lambda: all(line in log.read_bytes() for line in (b"site is loaded", b"spawned uWSGI worker 2")))
    assert re.findall(r"quorate: .* can hang .* --lazy-apps or (\S+)", log.read_text(encoding="utf-8")) == advice


@pytest.mark.slow
def test_idle_thread_resumes_in_its_subinterpreter(tmp_path):
    with serve(RESUMING_SITE + LIST_THREADS, OPTIONS["subinterpreter"], "", tmp_path) as get:
        assert get("/site") == "resumed"


@pytest.mark.slow
def test_worker_starts_python_for_its_children_and_not_uwsgi(url, tmp_path):
    with serve(WORKER, OPTIONS["threads"], url, tmp_path) as get:
        assert get("/")


@pytest.mark.slow
@pytest.mark.parametrize("options", ["no threads", "threads"])
def test_django_reads_results_after_it_has_connected_at_import(options, monkeypatch):
    with new_project() as project:
        project.configure(f"{TWO_SETTINGS}ROOT_URLCONF, ALLOWED_HOSTS = 'shop.urls', ['127.0.0.1']")
        make_immediate(project)
        project.manage("migrate")
        site = f"from mysite.wsgi import application{CONNECT_BEFORE_THE_FORK}"
        with project.worker():
            for name in ("early", "late"):
                with serve(site, OPTIONS[options], "", project.folder) as get:
                    id = json.loads(get(f"/order/{name}"))["id"]
                    until(lambda id=id: is_successful(get, id))
                monkeypatch.setenv("EARLIER_ID", id)


def is_successful(get, id):
    with contextlib.suppress(httpx.HTTPStatusError):  # the worker is still starting
        return json.loads(get(f"/result/{id}"))["status"] == "SUCCESSFUL"
