"""``connect_sync()`` in programs that gevent has patched: its event loop stays out of sight of other greenlets."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from app.support.paths import APPS
from app.test_web_servers import serve
from cli.running import Command

PATCH = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
"""
PROGRAM = """
import asyncio, json, os, time
import gevent, greenlet
from counter_app import Counter, app

switches, seen = [], set()
tracer = lambda event, greenlets: switches.append(event)
greenlet.settrace(tracer)

def look():
    while True:
        seen.add(asyncio._get_running_loop())
        gevent.sleep(0.001)

async def switch_within_a_step():
    loop = asyncio.get_running_loop()
    time.sleep(0.01)
    return asyncio.get_running_loop() is loop

async def own_loop():
    loop = asyncio.get_running_loop()
    return first.call(switch_within_a_step()) and asyncio.get_running_loop() is loop

async def tick():
    while True:
        ticks.append(None)
        await asyncio.sleep(0.001)

async def start_ticking():
    return asyncio.ensure_future(tick())

looker, ticks, report = gevent.spawn(look), [], {}
with app.connect_sync() as first:
    with app.connect_sync() as second:
        calls = [gevent.spawn(running.call, Counter.at("a", timeout=60).add()) for running in 5 * [first, second]]
        report["counts"] = sorted(call.get() for call in calls)
    report["keeps its loop"] = first.call(switch_within_a_step())
    looker.kill()
    report["asyncio.run"] = asyncio.run(own_loop())
    ticker = first.call(start_ticking())
    gevent.get_hub().loop.install_sigchld()  # or gevent misses a child that ends at once
    if not (child := os.fork()):
        ticks.clear()
        count = first.call(Counter.at("a", timeout=60).add())
        gevent.sleep(0.02)
        os._exit(count + 100 * bool(ticks))
    report["child"] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
report["loops seen"] = list(map(str, seen))
report["tracer"] = bool(switches) and greenlet.gettrace() is tracer
print(json.dumps(report))
"""
DJANGO = """
from django import conf, db, http, urls
from django.core.wsgi import get_wsgi_application
from counter_app import Counter, app

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})
running = app.connect_sync().open()

def query(request, number=0):
    with db.connection.cursor() as cursor:
        return http.HttpResponse(cursor.execute("SELECT %s", [number]).fetchone()[0])

def count(request):
    return query(request, running.call(Counter.at("a", timeout=60).add()))

urlpatterns = [urls.path("query", query), urls.path("count", count)]
site = get_wsgi_application()
"""


def test_each_greenlet_sees_only_its_own_loop(url, monkeypatch):
    monkeypatch.setenv("QUORATE_URL", url)
    with Command("app", "run", "counter_app:app", f"--url={url}", cwd=APPS):
        done = subprocess.run([sys.executable, "-c", PATCH + PROGRAM], cwd=APPS, capture_output=True, timeout=100)
    assert (done.returncode, done.stderr.decode()) == (0, "")
    assert json.loads(done.stdout) == {
        "counts": list(range(1, 11)), "keeps its loop": True, "asyncio.run": True, "child": 11, "loops seen": ["None"],
        "tracer": True,
    }  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("patch", "option"), [("", ""), (PATCH, "--preload")], ids=["plain", "preloaded"])
def test_django_queries_work_under_gunicorn(patch, option, url, tmp_path, capfd):
    (tmp_path / "web.py").write_text(patch + DJANGO, encoding="utf-8")
    with (
        Command("app", "run", "counter_app:app", f"--url={url}", cwd=APPS),
        serve(f"gunicorn web:site -k gevent {option} --workers=2 --bind=fd://{{}}", tmp_path, url, APPS) as web,
        ThreadPoolExecutor(8) as threads,
    ):
        answers = [response.text for response in threads.map(web.get, 20 * ["/query", "/count"])]
    assert answers[::2] == 20 * ["0"]
    assert sorted(map(int, answers[1::2])) == list(range(1, 21))
    assert "Traceback" not in capfd.readouterr().err
