"""Apps in real web servers: Django and Flask under `gunicorn --preload`, and the auction example under uvicorn."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from app.support.paths import APPS
from app.support.type_checks import run_mypy
from cli.running import PATIENCE, Command
from python_path import python_path

pytestmark = pytest.mark.slow

AUCTION = Path(__file__).parents[2] / "examples" / "auction"
PRELOADED = """
import os
from counter_app import Counter, app

running = app.connect_sync().open()
early = Counter.at("a", timeout=60)
running.call(early.add())
os.register_at_fork(after_in_parent=lambda: running.call(Counter.at("parent", timeout=60).add()))
"""
FLASK = """
import flask

site = flask.Flask("site")
site.get("/")(lambda: str(running.call(Counter.at("a", timeout=60).add())))
"""
DJANGO = """
from django import conf, http, urls
from django.core.wsgi import get_wsgi_application

conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [urls.path("", lambda request: http.HttpResponse(running.call(early.add())))]
site = get_wsgi_application()
"""


@contextlib.contextmanager
def serve(command, folder, url, modules):
    """Start a server on a listening socket, whose descriptor replaces the braces. Yield a client."""
    path = python_path(modules)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}"
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(listener.fileno()).split()],
            cwd=folder, pass_fds=[listener.fileno()], start_new_session=True,
            env={**os.environ, "QUORATE_URL": url, "PYTHONPATH": path, "HOME": str(folder)},
        )  # fmt: skip
    try:
        with httpx.Client(base_url=address, timeout=PATIENCE, trust_env=False, headers={"Connection": "close"}) as web:
            yield web
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@pytest.mark.parametrize("site", [FLASK, DJANGO], ids=["flask", "django"])
def test_connection_from_before_the_fork_works_in_the_children(site, url, tmp_path, capfd):
    (tmp_path / "web.py").write_text(PRELOADED + site, encoding="utf-8")
    with (
        Command("app", "run", "counter_app:app", f"--url={url}", cwd=APPS),
        serve("gunicorn web:site --preload --workers=2 --threads=4 --bind=fd://{}", tmp_path, url, APPS) as web,
        ThreadPoolExecutor(8) as threads,
    ):
        assert sorted(response.json() for response in threads.map(web.get, 40 * ["/"])) == list(range(2, 42))
    assert "Traceback" not in capfd.readouterr().err


def test_auction_takes_bids_and_sends_events(url, tmp_path):
    with (
        serve("uvicorn web:api --fd={}", tmp_path, url, AUCTION) as web,
        web.stream("GET", "/Auction/a/watch") as stream,
    ):

        def bid(cents, key):
            body = {"bid": {"bidder": "Zoë", "cents": cents}}
            return web.post("/Auction/a/bid", json=body, headers={"Idempotency-Key": key})

        events = (line for line in stream.iter_lines() if line.startswith("data:"))
        assert '"best":null' in next(events)
        assert bid(500, "1").json() == bid(500, "1").json() == web.get("/Auction/a/show").json()
        assert '{"bidder":"Zoë","cents":500}' in next(events)
        assert bid(500, "2").json()["attributes"] == {"minimum": 501}
        assert (bid(600, "1").status_code, bid(-1, "3").status_code) == (422, 422)


def test_auction_passes_strict_type_checks(tmp_path):
    result = run_mypy(tmp_path, AUCTION, "--config-file=", ".")
    assert "Success: no issues found in 4 source files" in result.stdout, result.stdout + result.stderr
