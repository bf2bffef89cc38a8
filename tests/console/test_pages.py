"""The console over HTTP: who gets in, what the pages say, and what the actions do."""

import asyncio
import contextlib
import html
import re
import shutil
import socket
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

import quorate
from app.admin.conftest import Shell, on_every_store
from app.support.apps import admin_app
from app.support.apps.admin_app import Account
from cli.running import PATIENCE, Command, invoke, until
from quorate import aio
from quorate.app.stats import traffic
from quorate.app.sync import SyncRunning
from quorate.backends.urls import is_service_url
from quorate.cli.commands.status import query_members
from quorate.testing import ProcessCluster
from replicated.objects import HOME, PricedStock, compact

httpx = pytest.importorskip("httpx")
server = pytest.importorskip("quorate.console.server", exc_type=ImportError)

MARKUP = '<script>alert("x")</script>'
PAGES = ("/", "/app", "/component", "/jobs", "/slots", "/coordination")


@contextlib.contextmanager
def visit(url, allow_actions=True, store="cluster"):
    """Serve a console in a thread, and yield an HTTP client that has opened its link."""
    started = Future()
    survey = None if is_service_url(url) else lambda: query_members(url, PATIENCE)

    async def serve():
        async with (
            aio.connect(url, timeout=PATIENCE) as client,
            server.open_server(client, survey, token="right", allow_actions=allow_actions, store=store) as running,
        ):
            started.set_result(running)
            await running.serve([listener])

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # as `quorate console` does
        base = f"http://127.0.0.1:{listener.getsockname()[1]}"
        pool.submit(asyncio.run, serve())
        try:
            with browser(base_url=base, headers={"Origin": base}) as http:
                login = http.get("/?token=right", follow_redirects=False)
                http.base_url = login.headers["Location"].partition("?")[0]
                yield http
        finally:
            started.result(PATIENCE).should_exit = True


def browser(**options):
    return httpx.Client(follow_redirects=True, timeout=PATIENCE, trust_env=False, **options)


def words(response):
    """Return the text of a page."""
    assert response.status_code == 200, response.text
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", response.text)).split())


def target(response, label):
    return html.unescape(re.search(rf'href="([^"]*)"\s*>{label}</a>', response.text)[1])


def confirm(http, question):
    """Press the button of a question. Return the page unchanged if it is a refusal."""
    if question.status_code != 200:
        return question
    assert "Confirm" in words(question)
    return http.post(question.url)


def act(http, page, label):
    return confirm(http, http.get(target(http.get(page), label)))


def test_console_needs_token_host_origin_and_permission(url):
    with visit(url, allow_actions=False) as http:
        assert "No app to show" in words(http.get("/app"))
        assert "default-src 'none'" in http.get("/").headers["Content-Security-Policy"]
        assert "read-only" in http.get("/action?action=transfer&member=a").text
        assert http.get("/coordination?keys=zz").status_code == 400
        for host in ("example.org", "localhost.example.org", "127.0.0.1.example.org:80"):
            assert http.get("/", headers={"Host": host}).status_code == 421
        for origin in ("null", "http://127.0.0.1:1"):
            assert "its own pages" in http.post("/confirm", headers={"Origin": origin}).text
        del http.headers["Origin"]
        assert "its own pages" in http.post("/confirm").text
        http.cookies.clear()
        for path in (*PAGES, "/action", "/static/live.js", "/?token=", "/?token=wröng"):
            assert http.get(path).status_code == 401


def test_other_local_servers_do_not_get_the_token(url):
    with visit(url) as http:
        assert "right" in http.build_request("GET", "/app").headers["Cookie"]
        for path in PAGES:
            assert "Cookie" not in http.build_request("GET", f"http://127.0.0.1:1{path}").headers
        refusal = http.get(http.base_url.join("/"))
        assert refusal.status_code == 401
        assert http.base_url.path not in f"{refusal.headers} {refusal.text}"


def test_console_refuses_to_listen_beyond_loopback(url, tmp_path):
    result = invoke("console", "--listen=0.0.0.0:0", cwd=tmp_path, QUORATE_URL=url)
    assert (result.exit_code, "SSH tunnel" in result.stderr) == (2, True)


@on_every_store
def test_app_pages_show_state_and_actions_take_effect(impatient, worker, url, store, shell, caplog):
    worker.call(Account.at(MARKUP).credit(4711, "rent"))
    shell.run("state set bank Account ben", "--", "-1")
    worker.call(Account.at(MARKUP).pay("ben", 5))
    until(lambda: shell.json("messages bank")["messages"][0]["state"] == "set aside")
    with visit(url) as http:
        page = words(http.get("/component?search=<scr"))
        due = shell.json("reminders bank")["reminders"][0]["due"]
        for expected in (f"{MARKUP} w1 · slot", "notes/2026", "rent 4711", "ben is frozen", "set aside", due):
            assert expected in page
        shell.run("state set bank Account ben 0")
        assert "overtaken" not in http.get("/component").text
        worker.call(Account.at(MARKUP).pay("ben", 10))
        until(lambda: "Later messages have overtaken it" in words(http.get("/component")))
        until(lambda: len(shell.json("messages bank")["messages"]) == 1)  # the later one is deleted after its delivery
        [retry] = re.findall(r'href="\.(/action[^"]*)">Retry', http.get("/component").text)
        assert "runs out of order" in words(http.get(html.unescape(retry)))
        assert "Done: Retry" in words(act(http, "/component", "Retry"))
        until(lambda: worker.call(Account.at("ben").balance()) == 15)
        for name in ("Rate", "Teller&search=w1"):
            assert "No stored value" in words(http.get(f"/component?component={name}"))

        act(http, "/jobs", "Run now")
        until(lambda: "interest done" in words(http.get("/jobs")))
        [job] = shell.json("jobs app.support.apps.admin_app:app")["jobs"]
        for expected in (job["description"], job["next"], job["runs"][0]["id"]):
            assert expected in words(http.get("/jobs"))

        with SyncRunning(lambda: admin_app.app.run(url, name="w2", store=store)):
            until(lambda: "2 workers" in words(http.get("/app")))
            act(http, "/app", "Drain")
            until(lambda: " drained " in words(http.get("/app")))
            act(http, "/app", "Restore")
        assert shell.json("status bank", code=None)["apps"][0]["workers"][0]["state"] == "active"
    assert "done: 'Drain the worker w1 of bank'" in caplog.text


@pytest.mark.slow
def test_workers_measure_only_while_somebody_looks(worker, url, monkeypatch):
    def is_measuring():
        return any(isinstance(observer, traffic.Meter) for observer in admin_app.app.extensions.observers)

    assert not is_measuring()
    with visit(url) as http:
        until(lambda: worker.call(Account.at("anna").credit(1)) and "Account.credit" in words(http.get("/app")))
        monkeypatch.setattr(traffic, "METER_SECONDS", 0.01)
        http.get("/app")
        until(lambda: not is_measuring())


def test_declared_error_is_not_counted_as_an_error(worker, url, shell):
    def refusal_is_measured():
        with pytest.raises(admin_app.Frozen):
            worker.call(Account.at("ben").credit(1))
        return re.search(r"Account\.credit \S+ (\S+)", words(http.get("/app")))

    shell.run("state set bank Account ben", "--", "-1")
    with visit(url) as http:
        assert until(refusal_is_measured)[1] == "0"


def test_coordination_page_shows_holders_and_releases_them(url):
    with quorate.connect(url) as client, visit(url) as http, ThreadPoolExecutor() as pool:
        client.put_many({f"k{number:02}": MARKUP.encode() for number in range(25)})
        queue = client.queue("mail/out")
        for _ in range(3):
            queue.put(b"x")
        lock, waiter = client.lock(MARKUP), client.lock(MARKUP)
        lock.acquire()
        waiting = pool.submit(waiter.acquire, timeout=PATIENCE)
        until(lock.waiters)
        with queue.get(), client.election("boss").campaign(b"me"), client.services.register("api", "127.0.0.1", 81):
            response = http.get("/coordination")
        for expected in (
            f"{MARKUP} lock holds", f"token {lock.token} Release waits", "boss election leads", f"k19 {MARKUP}",
            "mail/out queue waiting 2 · in progress 1", "api 127.0.0.1:81 passing",
        ):  # fmt: skip
            assert expected in words(response)
        assert re.findall(r"\bk(\d\d) ", words(http.get(target(response, "Next page")))) == list(
            map(str, range(20, 25))
        )
        assert "Done: Release" in words(act(http, "/coordination", "Release"))
        assert waiting.result()
        refused = confirm(http, http.get(target(response, "Release")))
        assert "nobody holds it with the token" in refused.text
        assert target(refused, "Back") == "./coordination"


@pytest.mark.every_change
def test_coordination_page_shows_the_index_version_and_log_of_an_object(url, monkeypatch):
    with quorate.connect(url) as client, client.replicated("stock", PricedStock) as replica, visit(url) as http:

        def page():
            return words(http.get("/coordination"))

        assert re.search("stock replicated index 0 · version 1 · log 0 entries, .* snapshot none", page())
        for future in [replica.submit(PricedStock.add, "pen") for _ in range(1000)]:
            future.result()
        assert "index 1,000 · version 1" in page()
        compact(client, PricedStock)
        replica.upgrade(2)
        for cents in range(9):
            replica.call(PricedStock.price, "pen", cents)
        assert re.search("index 1,009 · version 2 · log 10 entries, .* at 1,000", page())
        monkeypatch.setattr("quorate.console.objects.READ_BYTES_MAX", 1)
        assert re.search(r"index ≥ 1,00\d .* log 10 entries, ≥", page())
        client.put(f"{HOME}live/snapshot", b"[]")
        assert "changed by another program" in page()


@pytest.mark.slow
def test_secret_and_private_key_are_hidden(url, shell, monkeypatch):
    pytest.importorskip("cryptography")
    monkeypatch.setattr(admin_app.app, "encrypt", True)
    with quorate.connect(url) as client:
        client.put(".quorate/app/bank/secret", b"open sesame")
    with SyncRunning(lambda: admin_app.app.run(url)), visit(url) as http:
        shell.run("state set bank Rate 1")
        for key in (".quorate/app/bank/secret", ".quorate/app/bank/live/certificates/1"):
            for split in (0, 9, 20):
                page = words(http.get("/coordination", params={"namespace": key[:split], "prefix": key[split:]}))
                assert f"{key[split:]} hidden" in page
                assert not re.search("sesame|BEGIN", page)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up --nodes=1 --port=0", "app run admin_app:app"])
def test_console_option_serves_until_its_command_ends(command, url, tmp_path):
    shutil.copy(admin_app.__file__, tmp_path)
    with Command(*command.split(), "--console", cwd=tmp_path, QUORATE_URL=url) as running, browser() as http:
        link = running.line("console: ").partition("console: ")[2]
        until(lambda: re.search("Read-only .* healthy", words(http.get(link))))
        assert running.end() == 0
        with contextlib.suppress(httpx.TransportError):  # the console of another test may have the default port now
            assert http.get(link).status_code in (401, 403)


@pytest.mark.slow
def test_console_has_only_the_rights_of_its_grant(tmp_path):
    invoke("secret", "new", "cluster.key", cwd=tmp_path)
    invoke(
        "secret",
        "grant",
        "viewer",
        "--secret=cluster.key",
        "--read=.quorate/app/bank/",
        "-o",
        "viewer.key",
        cwd=tmp_path,
    )
    settings = "--name=a --listen=127.0.0.1:0 --durability=memory --secret=cluster.key"
    with Command("serve", *settings.split(), cwd=tmp_path) as node:
        address = re.search(r"127\.0\.0\.1:\d+", node.line("started"))[0]
        full, narrow = (f"quorate://{address}?secret={tmp_path / name}" for name in ("cluster.key", "viewer.key"))
        with SyncRunning(lambda: admin_app.app.run(full)), visit(narrow) as http:
            assert "enter its name" in words(http.get("/app"))
            assert "grant" in words(http.get("/coordination"))
            assert confirm(http, http.get("/action?action=restore&app=bank&worker=w1")).status_code == 403
            assert act(http, "/jobs?app=bank", "Run now").status_code == 403
            assert "grant" in Shell(narrow).run("state set bank Rate 1", code=1).stderr
            Shell(full).run("state set bank Rate 1")


@pytest.mark.slow
def test_nearly_full_store_raises_an_alarm():
    with ProcessCluster(1, durability="memory") as cluster, quorate.connect(cluster.url) as client:
        client.set_limits(keys=1000)
        client.put_many({str(number): b"" for number in range(900)})
        with visit(cluster.url) as http:
            assert "keys 900 of 1,000" in words(http.get("/"))
            assert "90% of its limit keys" in words(http.get("/coordination"))
