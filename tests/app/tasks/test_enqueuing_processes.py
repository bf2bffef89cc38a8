"""``enqueue`` in other processes: children, forks, and Flask under gunicorn."""

import asyncio
import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from app.support.apps import enqueue_app
from app.support.apps.enqueue_app import app, send
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.paths import APPS
from app.tasks.test_enqueue import environment_url
from app.test_web_servers import serve
from cli.running import invoke
from quorate.api.sharing import socket_path
from quorate.app.tasks.stores.keys_layout import layout_of

__all__ = ["environment_url"]

SITE = """
import flask
import quorate
from enqueue_app import send

site = flask.Flask("site")
site.get("/")(lambda: "up")
site.post("/<text>", endpoint="send")(lambda text: send.enqueue(text))
site.errorhandler(quorate.QuorateError)(lambda error: (type(error).__name__, 503))
"""
GUNICORN_OPTIONS = {
    "sync": "",
    "threads": "--threads=4",
    "gevent": "--worker-class=gevent",
    "preload": "--preload",
    "preload with gevent": "--preload --worker-class=gevent",
}


@pytest.fixture
def sent(monkeypatch):
    monkeypatch.setattr(enqueue_app, "sent", texts := [])
    return texts


async def work_off(target, sent, expected):
    async with app.run(target):
        await until(lambda: sorted(sent), sorted(expected))


@in_event_loop
async def test_child_enqueues_through_its_worker(sent, monkeypatch):
    monkeypatch.delenv("QUORATE_URL", raising=False)
    async with quorate.aio.local() as client, app.run(client, processes=1):
        first, _, error = await enqueue_app.fan_out.at(timeout=PATIENCE).execute(200)
        assert (await send.at(first).result(missing="wait", timeout=PATIENCE), error) == ("one", "LimitExceeded")
        await send.at(await enqueue_app.fan_out_on_a_loop.execute()).result(missing="wait", timeout=PATIENCE)
        await until(lambda: sorted(sent), sorted(["one", "urgent", "from a loop", *(f"many {n}" for n in range(200))]))

        run = await enqueue_app.enqueue_until_canceled.start()
        await until(lambda: "busy 3" in sent)
        await run.cancel()
        await until(lambda: "cleaned up" in sent)
    assert len(sent) == len(set(sent)), "the second attempt has enqueued nothing again"


@pytest.mark.parametrize("is_connected", [False, True])
def test_fork_connects_again(is_connected, sent, environment_url, monkeypatch):
    if is_connected:
        monkeypatch.delenv("QUORATE_URL")
    with app.connect_sync(environment_url) if is_connected else contextlib.nullcontext():
        send.enqueue("before")
        enqueue_app.enqueue_in_fork("fork")
        send.enqueue("after")
    asyncio.run(work_off(environment_url, sent, ["before", "fork", "after"]))


@in_event_loop
async def test_forks_of_a_task_enqueue_under_ids_of_their_own(sent, environment_url):
    async with app.run(processes=1):
        await enqueue_app.fan_out_in_forks.at(timeout=PATIENCE).execute()
        await until(lambda: sent, 3 * ["fork"])


def test_grant_needs_the_right_to_write_the_rows(tmp_path, monkeypatch):
    def run(*arguments):
        assert invoke("secret", *arguments, cwd=tmp_path).exit_code == 0

    prefix, secret = ".quorate/app/mail/", str(tmp_path / "secret")
    run("new", secret)
    run("grant", "reader", f"--secret={secret}", f"--read={prefix}", "-o", "reader")
    run("grant", "web", f"--secret={secret}", f"--write={prefix}", "-o", "web")
    with quorate.Node("n1", data_dir=tmp_path / "data", listen="127.0.0.1:0", secret=secret) as node:
        node.wait_ready()
        program = [sys.executable, "-c", "from enqueue_app import send; send.enqueue('a')"]
        errors = []
        for grant in ("reader", "web"):
            monkeypatch.setenv("QUORATE_URL", f"quorate://{node.address}?secret={tmp_path / grant}")
            errors.append(subprocess.run(program, cwd=APPS, capture_output=True, text=True, check=False).stderr)
        assert ("AccessDenied" in errors[0], errors[1]) == (True, "")
        assert node.client().count(prefix=layout_of(prefix.encode()).ids) == 1


@pytest.mark.parametrize(
    "server", [pytest.param(name, marks=() if name == "preload" else pytest.mark.slow) for name in GUNICORN_OPTIONS]
)
def test_flask_boots_while_the_cluster_is_down_and_enqueues_before_any_worker_has_run(server, sent, tmp_path, capfd):
    (tmp_path / "web.py").write_text(SITE, encoding="utf-8")
    url, texts = f"unix:{socket_path(str(tmp_path / 'data'))}", [f"mail{number}" for number in range(24)]
    command = f"gunicorn web:site --workers=2 {GUNICORN_OPTIONS[server]} --bind=fd://{{}}"
    with serve(command, tmp_path, url, APPS) as web, ThreadPoolExecutor(6) as threads:
        assert web.get("/").text == "up"
        refusal = web.post("/lost")
        assert (refusal.status_code, refusal.text) == (503, "NoQuorum")
        with quorate.Node("n1", data_dir=tmp_path / "data", shared=True) as node:
            node.wait_ready()
            answers = list(threads.map(web.post, [f"/{text}" for text in texts]))
            assert len({answer.raise_for_status().text for answer in answers}) == len(texts)
            asyncio.run(work_off(node, sent, texts))
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.slow
def test_process_that_cannot_reach_the_workers_enqueues(sent, tmp_path, monkeypatch):
    """Its network namespace has no interface at all. It reaches the node through a Unix socket."""
    isolated = ["unshare", "--map-root-user", "--net"]
    if subprocess.run([*isolated, "true"], check=False).returncode:
        pytest.skip("cannot create a network namespace")
    program = """
import asyncio, quorate
from enqueue_app import app, send

async def start():
    async with app.connect():
        await send.at(timeout=0.5).start("started")

try:
    asyncio.run(start())
except quorate.QuorateError:
    send.enqueue("enqueued")
"""

    async def main(node):
        async with app.run(node, listen="127.0.0.1:0"):
            await send.execute("near")
            await asyncio.to_thread(subprocess.run, [*isolated, sys.executable, "-c", program], cwd=APPS, check=True)
            await until(lambda: sent, ["near", "enqueued"])

    with quorate.Node("n1", data_dir=tmp_path / "data", shared=True) as node:
        node.wait_ready()
        monkeypatch.setenv("QUORATE_URL", f"unix:{socket_path(str(tmp_path / 'data'))}")
        asyncio.run(main(node))
