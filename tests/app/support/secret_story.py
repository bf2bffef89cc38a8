"""Takes the word of ``secret_app`` through its whole life, and writes all that was shown to ``shown.json``.

This is a program, because Sentry's default integrations patch many libraries for good. It needs QUORATE_URL.
"""

import asyncio
import collections
import contextlib
import html
import inspect
import json
import logging
import os
import re
import shlex
import sys
import traceback
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import django
import sentry_sdk
import sqlalchemy
from click.testing import CliRunner
from django.conf import settings
from django.views.debug import ExceptionReporter
from fastapi import FastAPI
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry, generate_latest
from sentry_sdk.integrations.logging import LoggingIntegration

import quorate
import quorate.app as q
from app.support.apps import secret_app as vault
from app.support.apps.http_app import allow_all
from app.support.apps.secret_app import LOGIN, TOKEN, Safe, Trip, app, database, in_thread, on_loop
from app.support.hidden_values import WORD
from app.support.secret_places import CHANGING_COMMANDS, READING_COMMANDS
from app.support.web import serve
from console.test_pages import visit
from quorate.app.http import router
from quorate.cli import main
from quorate.console.server import PAGES
from quorate.testing.processes import reserve_port

URL = os.environ["QUORATE_URL"]
PATIENCE = 120
ENDINGS = ["succeed", "fail", "give-up", "declared", "misfit"]
TASKS = [on_loop, in_thread, vault.in_child, vault.in_transaction]
SUBJECTS = ["id", "key", "keys", "map", "index", "status"]
"""A link is followed if it has new values for these parameters."""

shown = collections.defaultdict(list)


class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        shown["Sentry"].append(envelope.serialize().decode())


class Handler(logging.Handler):
    def emit(self, record):
        shown["log"].append(f"{self.format(record)} {vars(record)}")
        if record.exc_info:
            report(*record.exc_info)


def report(cls, error, frames):
    """Note what the reporters of errors show."""
    shown["variables"] += traceback.TracebackException(cls, error, frames, capture_locals=True).format()
    for frame in ExceptionReporter(None, cls, error, frames, is_email=True).get_traceback_frames():
        shown["Django's report"].append(f"{frame.get('function')} {frame.get('vars')}")
    while error is not None:  # also the contexts that a traceback leaves out
        shown["exceptions"].append(f"{error} {error!r}")
        error = error.__cause__ or error.__context__


async def expect(cls, function):
    """Call a function that must raise, and report its error as a web framework would."""
    try:
        if inspect.isawaitable(result := function()):
            await result
    except cls:
        sentry_sdk.capture_exception()
        report(*sys.exc_info())
    else:
        raise AssertionError(f"expected {cls}")


async def read_all(values):
    async for value in values:
        shown["repr"].append(repr(value))


async def wait_for_status(run, *statuses):
    while True:
        with contextlib.suppress(quorate.NoSuchRun):
            if (status := await run.status()).status in statuses:
                shown["repr"].append(repr((run, status)))
                return status.status
        await asyncio.sleep(0.2)


async def run_command(line):
    result = await asyncio.to_thread(CliRunner().invoke, main, shlex.split(line), catch_exceptions=False)
    shown["all commands"].append(f"{line}: {result.output}")
    return result


async def wait_for_output(line, text):
    while text not in (await run_command(line)).output:
        await asyncio.sleep(0.2)


async def run_commands(commands):
    for name, variants in commands.items():
        for arguments in variants:
            for form in "", "--json":
                result = await run_command(f"{name} {arguments} {form} --timeout={PATIENCE}")
                assert form or result.exit_code != 2, result.output  # a change may be refused the second time
                shown[f"quorate {name}"].append(result.output)


def browse(name):
    """Open every page of an app, and one of each kind of link that they lead to. Confirm no action."""
    links = ["/", *(f"/{page}?app={name}" for page in PAGES), f"/component?app={name}&component=Safe&key=61"]
    links += [f"/coordination?prefix=.quorate/app/{name}/"]
    seen = set()
    with visit(URL) as console:
        for link in links:
            path, query = urlsplit(link).path, dict(parse_qsl(urlsplit(link).query))
            kind = path, "workflow" in query, "prefix" in query, query.get("action") or tuple(map(query.get, SUBJECTS))
            if kind not in seen and query.get("app", name) == name:
                seen.add(kind)
                response = console.get(link)
                for answer in *response.history, response:
                    shown[f"page /{answer.url.path.rpartition('/')[2]}"].append(f"{answer.url} {answer.text}")
                links += map(html.unescape, re.findall(r'href="\.(/(?!static)[^"#]*)', response.text))


async def fail_to_connect():
    """The word is also the password in a URL, and the secret of a cluster."""
    with reserve_port() as closed:
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        for template in "quorate://{0}", "postgresql://anna:{1}@{0}/shop", "etcd://anna:{1}@{0}", "sql://a:{1}@{0}":
            os.environ["QUORATE_URL"] = template.format(address, WORD) + "?timeout=0.05"
            await expect(quorate.QuorateError, lambda: on_loop.enqueue("fail", LOGIN))
            await expect(quorate.QuorateError, lambda: on_loop.at("a").aenqueue("fail", LOGIN))
            await expect(quorate.QuorateError, lambda: on_loop.enqueue_many([("fail", LOGIN)]))
            await expect(quorate.QuorateError, lambda: app.connect().__aenter__())
            await expect(quorate.QuorateError, read_key)
        await expect(quorate.ConfigError, quorate.aio.connect)
        os.environ["QUORATE_URL"] = f"quorate://{address}"
        Path("damaged.key").write_text(f"quorate1 cluster {WORD}\n")
        for template in "damaged.key", "quorate1 cluster {}":
            os.environ["QUORATE_SECRET"] = template.format(WORD)
            await expect(quorate.ConfigError, read_key)
        await expect(
            quorate.ConfigError,
            lambda: quorate.Node("n1", data_dir="data", listen="127.0.0.1:0", secret="damaged.key").start(),
        )
    os.environ["QUORATE_URL"] = URL
    del os.environ["QUORATE_SECRET"]


def read_key():
    with quorate.connect() as client:
        client.get("key")


async def send_without_workers(engine):
    with engine.begin() as connection:
        await expect(quorate.ConfigError, lambda: database.send_sync(connection, on_loop.start, "fail", LOGIN))
    database.create_tables_sync(engine)
    with engine.begin() as connection:
        for how in "fail", "succeed":  # the second row is set aside
            database.send_sync(connection, on_loop.at("sent").start, how, LOGIN)
    in_thread.at("enqueued", timeout=PATIENCE).enqueue("fail", LOGIN, TOKEN, other=LOGIN)
    again = in_thread.at("enqueued", timeout=PATIENCE)
    await expect(quorate.InvalidArgument, lambda: again.enqueue("succeed", LOGIN, TOKEN, other=LOGIN))
    on_loop.at("delayed", after=3600, timeout=PATIENCE).enqueue("fail", LOGIN)
    async with app.connect():
        await expect(quorate.Unreachable, lambda: on_loop.at(timeout=0.01).start("fail", LOGIN))


async def end_in_every_way():
    runs = [await task.at(how, timeout=PATIENCE).start(how, LOGIN) for task in TASKS for how in ENDINGS]
    runs += [
        await vault.in_child.at("exit", timeout=PATIENCE).start("exit", LOGIN),
        await vault.late.at("a", timeout=PATIENCE).start(TOKEN),
    ]
    for how in (*ENDINGS, "bug"):
        runs.append(run := Trip.at(how, timeout=PATIENCE))
        await run.start(LOGIN)
        await run.signal(Trip.arrived, LOGIN)
    for run in runs:
        if await wait_for_status(run, "completed", "failed", "stuck") == "failed":
            await expect((quorate.StepFailed, vault.Locked), run.result)
    await expect(vault.Locked, lambda: on_loop.execute("declared", LOGIN))
    await read_all(Trip.at("succeed").events(Trip.progress))
    await Trip.at("waiting", timeout=PATIENCE).start(LOGIN)
    await vault.schedules.set("nightly", q.Cron("@yearly"), on_loop, "fail", LOGIN)
    shown["repr"].append(repr((await vault.schedules.get("nightly"), on_loop.input("fail", LOGIN))))

    safe = Safe.at("a", timeout=PATIENCE)
    for how in ENDINGS[1:]:
        await expect((quorate.CallFailed, vault.Locked), lambda how=how: safe.perform(how, LOGIN))
    await expect(vault.Locked, lambda: read_all(safe.watch(LOGIN)))
    await safe.forward()
    await wait_for_output("app messages vault Safe", "set aside")
    await wait_for_output("app messages vault", "sent")


async def pass_wrong_arguments():
    safe, yearly = Safe.at("a", timeout=PATIENCE, idempotency_key="once"), q.Cron("@yearly")
    await safe.perform("succeed", LOGIN)
    await expect(quorate.InvalidArgument, lambda: safe.perform("fail", LOGIN))
    await expect(quorate.InvalidArgument, lambda: on_loop.at("fail").start("other", LOGIN))
    await expect(quorate.RunEnded, lambda: Trip.at("succeed").signal(Trip.arrived, LOGIN))
    for function in (
        lambda value: on_loop.start("fail", value),
        lambda value: in_thread.enqueue("fail", LOGIN, other=value),
        lambda value: on_loop.aenqueue_many([("fail", LOGIN), ("fail", value)]),
        lambda value: vault.schedules.set("a", yearly, Trip, value),
        lambda value: Trip.at("waiting", timeout=PATIENCE).signal(Trip.arrived, value),
        lambda value: read_all(Safe.at("a").watch(value)),
        Trip.at("new").start,
        Trip.at("new").execute,
        Safe.at("a").keep,
    ):
        for value in TOKEN, {"password": TOKEN}, [LOGIN, object()]:
            await expect(quorate.InvalidArgument, lambda function=function, value=value: function(value))
    await expect(quorate.LimitExceeded, lambda: vault.late.enqueue(type(TOKEN)(WORD * 200_000)))


async def ask_router():
    api = FastAPI()
    api.include_router(router(app, expose=[*TASKS, Trip, Trip.progress], authorize=allow_all))
    paths = ["/openapi.json", "/Trip/bug", "/Trip/succeed/outputs/progress"]
    paths += [f"/{task.__name__}/{how}{part}" for task in TASKS for how in ENDINGS[:-1] for part in ("", "/result")]
    async with serve(api, "") as web:
        shown["HTTP"] += [(await web.get(path)).text for path in paths]


async def deploy_other_types():
    old, new = vault.create_version(is_new=False), vault.create_version(is_new=True)
    async with old.app.run(ttl=60), new.app.connect():
        await old.retyped.at("done").execute(TOKEN)
        await old.removed.at("a", after=3600).start(TOKEN)
        await old.Box.at("a", timeout=PATIENCE).put(TOKEN)
        for id in "step", "signal":
            await old.Wait.at(id, timeout=PATIENCE).start(None)
            await old.Wait.at(id, timeout=PATIENCE).signal(old.Wait.arrived, TOKEN)
            await expect(
                quorate.InvalidArgument,
                lambda id=id: read_all(new.Wait.at(id, timeout=PATIENCE).events(new.Wait.progress)),
            )
        await expect(quorate.InvalidArgument, new.retyped.at("done").result)
        await expect(quorate.InvalidArgument, lambda: new.Wait.at("step").signal(new.Wait.arrived, TOKEN))
        await expect(quorate.CallFailed, lambda: new.Box.at("a", timeout=PATIENCE).get(False))
        await wait_for_output("app find changing Box everything", "*****")
        await expect(quorate.InvalidArgument, lambda: read_all(new.Box.everything.find()))
        await run_command(f"app queues changing default --pause --timeout={PATIENCE}")
        await old.retyped.at("stored", timeout=PATIENCE).start(TOKEN)
    for task in old.retyped, old.removed:
        task.at("enqueued", timeout=PATIENCE).enqueue(TOKEN)
    async with new.app.run(ttl=60), old.app.connect():
        await run_command(f"app queues changing default --resume --timeout={PATIENCE}")
        await expect(quorate.InvalidArgument, lambda: old.Box.at("a", timeout=PATIENCE).put(TOKEN))
        for is_item in False, True:
            await expect(quorate.CallFailed, lambda is_item=is_item: new.Box.at("a", timeout=PATIENCE).get(is_item))
        for id in "step", "signal":
            await new.Wait.at(id, timeout=PATIENCE).signal(new.Wait.go, None)
            await wait_for_status(new.Wait.at(id, timeout=PATIENCE), "stuck")
        await wait_for_status(new.retyped.at("stored", timeout=PATIENCE), "stuck", "failed")
        await wait_for_output("app runs list changing retyped --status stuck", "enqueued")
        for command in "status", "queues", "runs failures":
            await run_command(f"app {command} changing --json")
    await asyncio.to_thread(browse, "changing")


async def tell_story():
    engine = sqlalchemy.create_engine("sqlite:///shop.db", connect_args={"timeout": PATIENCE})
    await fail_to_connect()
    await send_without_workers(engine)
    async with app.run(name="w1", ttl=60, provide={"db": engine}, processes=1):
        await end_in_every_way()
        await pass_wrong_arguments()
        await ask_router()
        await run_commands(READING_COMMANDS)
        await asyncio.to_thread(browse, "vault")
        await run_commands(CHANGING_COMMANDS)
        shown["metrics"].append(generate_latest(registry).decode())
    await run_commands(
        {name: lines for name, lines in READING_COMMANDS.items() if name.startswith(("app runs", "app queues"))}
    )
    await deploy_other_types()


if __name__ == "__main__":
    settings.configure(LOGGING_CONFIG=None)
    django.setup()
    sentry_sdk.init(
        "http://key@localhost/1", transport=Transport, attach_stacktrace=True, traces_sample_rate=1,
        integrations=[LoggingIntegration(event_level=logging.WARNING)],
    )  # fmt: skip
    logging.basicConfig(level=logging.DEBUG, handlers=[Handler()])
    logging.getLogger("sqlalchemy.engine").setLevel(logging.INFO)  # as with echo=True
    logging.getLogger("httpcore").setLevel(logging.INFO)  # the browser of this program
    spans, provider, registry = InMemorySpanExporter(), TracerProvider(), CollectorRegistry()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    app.enable_tracing(provider)
    app.enable_metrics(registry)
    try:
        asyncio.run(asyncio.wait_for(tell_story(), 9 * PATIENCE))
    finally:
        sentry_sdk.flush()
        shown["traces"] = [span.to_json(indent=None) for span in spans.get_finished_spans()]
        Path("shown.json").write_text(json.dumps(shown))
