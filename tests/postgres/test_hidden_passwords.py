"""No error, repr, log line, page, metric or output of a command shows a secret of a URL."""

import asyncio
import collections
import contextlib
import json
import logging
import traceback
import urllib.request
from http.cookiejar import CookieJar

import pytest

import quorate
from app.support.apps import secret_app
from app.support.event_loop import in_event_loop
from app.support.hidden_values import leaks
from cli.running import Command, fetch, invoke, is_listening, until
from postgres.ledger import make_app
from postgres.planted_urls import WORD, generate
from postgres.teams import TEAMS, open_team
from quorate.backends.urls import is_service_url, parse_service_url
from quorate.client import urls
from quorate.errors import ConfigError, QuorateError
from quorate.testing.processes import reserve_port


@pytest.fixture(scope="module")
def ports(postgres):
    """The port of a database in which Anna's password is the planted word, and a port that refuses connections."""
    postgres.sql(f"CREATE ROLE anna LOGIN PASSWORD '{WORD}'", "GRANT CREATE ON DATABASE postgres TO anna")
    with reserve_port() as closed:
        yield postgres.port, closed.getsockname()[1]


@pytest.fixture(autouse=True)
def every_log_line(caplog, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.DEBUG, "quorate")


def assert_hidden(text, *outputs):
    for output in outputs:
        is_error = isinstance(output, BaseException)
        shown = "".join([repr(output), *traceback.format_exception(output)]) if is_error else repr(output)
        assert WORD not in shown.lower(), f"{text!r} is shown in: {shown}"


def parse(text):
    return parse_service_url(text) if is_service_url(text) else urls.parse_url(text)


def attempt(function, *arguments):
    """Return the result, or the error if it is one of Quorate's."""
    try:
        return function(*arguments)
    except QuorateError as error:
        return error


def kind_of(text, ports):
    """Return the scheme if a text names only the ports of this test, "invalid", or None if it must not be used."""
    parsed = attempt(parse, text)
    if isinstance(parsed, ConfigError):
        return "invalid"
    database = getattr(parsed, "database", None)
    count = len(parsed.addresses if database is None else database.dsns)
    is_own = len(parsed.addresses) == count and set(parsed.addresses) <= {f"127.0.0.1:{port}" for port in ports}
    return getattr(parsed, "scheme", "quorate") if is_own else None


def sample(ports, **counts):
    """Yield so many texts of each kind."""
    left = collections.Counter(counts)
    for seed in range(100_000):
        text = generate(seed, *ports)
        if left[kind := kind_of(text, ports)] > 0:
            left[kind] -= 1
            yield text
        if not left.total():
            return
    pytest.fail(f"the generator lacks {+left}")


@pytest.mark.parametrize("count", [2000, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_parsers_hide_secrets(count, caplog):
    from quorate.postgres.url import parse_url

    for seed in range(count):
        text = generate(seed, 5432, 7400)
        assert WORD in text
        results = [attempt(parser, text) for parser in (parse, urls.parse_url, parse_url)]
        assert_hidden(text, *(result.args if isinstance(result, Exception) else result for result in results))
        assert_hidden(text, urls.redact(text), caplog.text)


def test_clients_hide_secrets(ports, caplog):
    def use(text):
        with quorate.connect(text, timeout=0.05) as client:
            assert_hidden(text, client, attempt(client.get, "key"), attempt(client.status), client.capabilities)

    for text in sample(ports, invalid=40, postgresql=10, etcd=3, consul=3, zookeeper=3):
        assert_hidden(text, attempt(use, text), caplog.text)


def test_answers_of_the_database_hide_secrets(ports, caplog):
    from quorate.postgres.database import Database

    async def use(text):
        with contextlib.closing(Database(parse(text).database)) as database:
            return await database.fetch("SELECT 1")

    outcomes = set()
    for text in sample(ports, postgresql=60):
        outcome = attempt(asyncio.run, use(text))
        assert_hidden(text, outcome, caplog.text)
        outcomes.add(type(outcome).__name__)
    assert outcomes >= {"list", "AccessDenied", "ConfigError"}


def test_commands_hide_secrets(ports, tmp_path, caplog):
    def run(*arguments, **environment):
        result = invoke(*arguments, cwd=tmp_path, **environment)
        assert_hidden(text, result.output, caplog.text)
        return result.exit_code

    for text in sample(ports, invalid=25, postgresql=3, etcd=1, consul=1, zookeeper=1):
        run("get", "key", "--timeout=0.05", "--url", text)
        run("status", "--timeout=0.05", "--json", QUORATE_URL=text)
        assert run("status", text) == run(text) == 2, "--url is missing"


def test_connection_string_without_its_shell_quotes_is_hidden(tmp_path):
    result = invoke("status", "--url", "host=db", "user=anna", f"password={WORD}", cwd=tmp_path)
    assert "unexpected extra arguments (user=anna password=***)" in result.output


def test_worker_hides_a_url_that_is_not_text(url):
    async def run(target, store=None):
        async with make_app()[0].run(target, store=store):
            pytest.fail("the worker has started")

    text = f"postgresql://anna:{WORD}@db/shop".encode()
    for arguments in ((text,), (url, text)):
        with pytest.raises(ConfigError, match="of type bytes") as caught:
            asyncio.run(run(*arguments))
        assert_hidden(text, caught.value)


def test_worker_removes_passwords_from_the_arguments_that_trackers_send(ports, tmp_path):
    text = f"postgresql://anna:{WORD}@127.0.0.1:{ports[1]}/shop?timeout=0.05"
    (tmp_path / "shop.py").write_text(
        "import atexit, sys, quorate.app as q\napp = q.App('shop')\natexit.register(print, 'argv:', sys.argv)"
    )
    with Command("app", "run", "shop:app", "--url", text, f"--store={text}", cwd=tmp_path) as worker:
        assert worker.line("argv:").count("postgresql://***@127.0.0.1") == 2


@pytest.mark.parametrize("name", [name for name in TEAMS if "pgbouncer" not in name and "session" not in name])
@in_event_loop
async def test_error_of_a_driver_shows_no_row_of_the_outbox(name, request):
    async with open_team(name, request.getfixturevalue, has_tables=False) as team:
        with pytest.raises(ConfigError, match="lacks Quorate's tables") as caught:
            async with team.transaction() as transaction:
                await transaction.send(secret_app.database, secret_app.late.start, secret_app.TOKEN)
    assert leaks(list(traceback.TracebackException.from_exception(caught.value, capture_locals=True).format())) == []


def test_secret_in_place_of_its_path_is_hidden(ports, monkeypatch):
    monkeypatch.setenv("QUORATE_SECRET", f"# production\nquorate1 cluster {WORD}")
    with (
        pytest.raises(ConfigError, match="not its content") as caught,
        quorate.connect(f"quorate://127.0.0.1:{ports[1]}") as client,
    ):
        client.get("key")
    assert_hidden("QUORATE_SECRET", caught.value)


@pytest.mark.slow
def test_running_app_hides_secrets(postgres, ports, tmp_path):
    text = f"host=127.0.0.1 port={ports[0]} user=anna dbname=postgres schema=running password='{WORD}'"
    (tmp_path / "shop.py").write_text(
        "import quorate.app as q\napp = q.App('shop')\n@app.sharded(slots=2)\nclass Cart(q.Component[str]): ..."
    )
    probes = str(tmp_path / "http.sock")
    with (
        Command(
            "app",
            "run",
            "shop:app",
            "--log-level=debug",
            f"--http=unix:{probes}",
            "--url",
            text,
            "--store",
            text,
            cwd=tmp_path,
        ) as worker,
        Command("console", "--json", "--listen=127.0.0.1:0", "--url", text, cwd=tmp_path) as console,
    ):
        from quorate.console.server import PAGES

        until(lambda: is_listening(probes) and fetch(probes, "/ready")[0] == 200)
        assert_hidden(text, *(fetch(probes, path) for path in ("/live", "/ready", "/metrics")))
        link = json.loads(console.line("token"))["url"]
        browser = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(CookieJar())
        )
        for page in ("", *PAGES):
            with browser.open(link.replace("/?", f"/{page}?app=shop&component=Cart&")) as response:
                assert_hidden(text, response.read())
        for command in (["status"], ["app", "status", "shop"], ["app", "status", "shop", "--json"], ["range", ""]):
            result = invoke(*command, cwd=tmp_path, QUORATE_URL=text)
            assert result.exit_code == 0, result.output
            assert_hidden(text, result.output)
        for process in (worker, console):
            process.end()
            assert_hidden(text, list(process.lines()), process.seen)
    assert_hidden(
        text, postgres.sql("SET bytea_output = escape", "TABLE running.quorate_kv_rows", "TABLE running.quorate_apps")
    )
