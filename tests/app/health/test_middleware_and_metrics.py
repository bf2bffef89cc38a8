"""Middleware, headers, traces, metrics and health."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import CallFailed, ConfigError, InvalidArgument, LimitExceeded
from quorate.app.health import checks
from quorate.app.health.metrics import BUCKETS, Histogram
from quorate.app.stats import problems
from quorate.testing import run_app


class Refusal(Exception):
    pass


def bank(name="bank"):
    app = q.App(name)
    app.error(Refusal)

    @app.sharded(slots=4)
    class Account(q.Component[str]):
        gate = asyncio.Event()
        is_sick = False

        @q.call(idempotent=True)
        async def transfer(self) -> None:
            await Account.at("ben").balance()
            await self.send(Account.at("ben").credit, 1)

        @q.call(idempotent=True)
        async def credit(self, cents: int) -> None:
            if cents <= 0:
                raise Refusal if cents else ZeroDivisionError
            await self.state.put(await self.balance() + cents)

        @q.read
        async def balance(self) -> int:
            return await self.state.get(int, default=0)

        @q.cast
        async def plan(self) -> None:
            await self.remind("later", after=10)
            self.every(timedelta(seconds=40), self.balance)

        @q.cast
        async def block(self) -> None:
            await self.gate.wait()

        @q.stream
        async def values(self) -> AsyncIterator[int]:
            yield 1

        async def on_reminder(self, name): ...

        async def health(self):
            if self.is_sick:
                raise OSError("no database")

    @app.on("news")
    async def hear(text: str) -> None: ...

    return app, Account


async def clean() -> None: ...


@in_event_loop
async def test_middleware_sees_every_kind_with_its_headers():
    (app, account), seen = bank(), []
    app.every(60)(clean)

    @app.middleware
    async def record(call, proceed):
        seen.append((call.kind, call.method, call.headers.get("request")))
        return await proceed()

    async with run_app(app) as rig:
        with q.headers(request="r1"):
            await account.at("anna").transfer()
            await account.at("anna").plan()
            assert [value async for value in account.at("anna").values()] == [1]
            await app.broadcast("news", "")
        await rig.clock.advance(60)
    assert sorted(seen) == [
        ("broadcast", "hear", "r1"), ("call", "transfer", "r1"), ("cast", "plan", "r1"), ("job", "clean", None),
        ("message", "credit", "r1"), ("read", "balance", "r1"), ("reminder", "on_reminder", None),
        ("stream", "values", "r1"), ("timer", "balance", None),
    ]  # fmt: skip


def test_first_middleware_is_the_outermost_and_may_refuse_a_call():
    app, account = bank()

    @app.middleware
    async def guard(call, proceed):
        if "before" in call.headers:
            raise Refusal(call.component, call.key)
        result = await proceed()
        if "after" in call.headers:
            raise OSError("audit failed")
        return result and result * 10

    @app.middleware
    async def add(call, proceed):
        return (result := await proceed()) and result + 1

    async def scenario():
        with q.headers(before=""), pytest.raises(Refusal, match="'Account', 'anna'"):
            await account.at("anna").credit(5)
        with q.headers(after=""), pytest.raises(CallFailed, match="OSError: audit failed"):
            await account.at("anna").credit(5)
        await account.at("anna").credit(1)
        assert await account.at("anna").balance() == 20

    play(app, scenario)
    with pytest.raises(ConfigError, match="invalid middleware"):
        app.middleware(clean)


def test_bad_headers_are_refused_before_the_call():
    app, account = bank()

    async def scenario():
        for values in {"a": "é" * 4096}, dict.fromkeys(map(str, range(65)), ""):
            with pytest.raises(LimitExceeded, match="headers are too large"), q.headers(**values):
                await account.at("anna").credit(1)
        for value in 7, "\ud800":
            with pytest.raises(InvalidArgument, match="invalid header 'a'"), q.headers(a=value):
                await account.at("anna").credit(1)
        with q.headers(a="x" * 8191):
            assert await account.at("anna").balance() == 0

    play(app, scenario)


@in_event_loop
async def test_one_trace_leads_from_a_request_through_calls_commits_and_a_message():
    import fastapi
    import httpx
    from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
    from opentelemetry.sdk.trace import TracerProvider, export
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    (app, account), api, provider, exporter = bank(), fastapi.FastAPI(), TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    app.enable_tracing(provider)
    FastAPIInstrumentor.instrument_app(api, tracer_provider=provider)

    @api.post("/pay")
    async def pay():
        await account.at("anna").transfer()

    def path(span):
        parent = span.parent and spans[span.parent.span_id]
        name = span.name + " (client)" * (span.kind.name == "CLIENT" and "rpc.method" in span.attributes)
        return f"{path(parent)} > {name}" if parent else name

    async with run_app(app) as rig, app.connect(rig.client):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(api)) as web:
            assert (await web.post("http://test/pay")).status_code == 200
        await rig.settle()
        spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
        assert len({span.context.trace_id for span in spans.values()}) == 1
        assert sorted(path(span) for span in spans.values() if "Account" in span.name) == [
            "POST /pay > Account.transfer (client)",
            "POST /pay > Account.transfer (client) > Account.transfer",
            "POST /pay > Account.transfer (client) > Account.transfer > Account.balance (client)",
            "POST /pay > Account.transfer (client) > Account.transfer > Account.balance (client) > Account.balance",
            "POST /pay > Account.transfer (client) > Account.transfer > Account.credit",
            "POST /pay > Account.transfer (client) > Account.transfer > Account.credit > commit Account",
            "POST /pay > Account.transfer (client) > Account.transfer > commit Account",
        ]
        exporter.clear()
        await asyncio.gather(*map(account.at("anna").credit, (-1, 0)), return_exceptions=True)
    assert {
        (span.kind.name, span.parent is None, span.status.is_ok, span.attributes["error.type"])
        for span in exporter.get_finished_spans()
    } == {
        ("CLIENT", True, True, "Refusal"),
        ("SERVER", False, True, "Refusal"),
        ("CLIENT", True, False, "ZeroDivisionError"),
        ("SERVER", False, False, "ZeroDivisionError"),
    }


def test_method_reads_full_headers_beside_those_of_a_trace():
    from opentelemetry.sdk.trace import TracerProvider

    app, provider = q.App("traced"), TracerProvider()
    app.enable_tracing(provider)

    @app.singleton
    class Mirror(q.Component[None]):
        @q.read
        async def names(self) -> list[str]:
            with q.headers() as headers:
                return sorted(headers)

    async def scenario():
        with provider.get_tracer("test").start_as_current_span("request"), q.headers(a="x" * 8191):
            return await Mirror.at(timeout=60).names()

    assert play(app, scenario) == ["a", "traceparent"]


@in_event_loop
async def test_metrics_describe_a_worker_without_its_keys():
    (app, account), registry = bank(), CollectorRegistry(auto_describe=True)
    app.every(60)(clean)
    for enabled in app, app, bank("other")[0]:
        enabled.enable_metrics(registry)

    def value(name, component="Account", **labels):
        return registry.get_sample_value(f"quorate_app_{name}", {"app": "bank", "component": component, **labels})

    async with run_app(app) as rig:
        anna = account.at("anna")
        await asyncio.gather(anna.transfer(), anna.plan(), *map(anna.credit, (-1, 0, "x")), return_exceptions=True)
        await rig.clock.advance(60)
        for outcome in "ok", "declared", "error", "refused":
            assert value("calls_total", method="credit", outcome=outcome) == 1
        assert value("call_seconds_bucket", method="transfer", outcome="ok", le="600.0") == 1
        assert value("commit_seconds_count", outcome="ok") == 4
        for component, kind in ("Account", "reminder"), ("Account", "message"), ("jobs", "job"):
            assert value("lateness_seconds_count", component, kind=kind) == 1
        for _ in range(3):
            await anna.block()
        await asyncio.sleep(0)
        assert (value("queued_calls"), value("activations"), value("slots")) == (2, 2, 4)
        assert value("events_total", event="activated") == 2
        account.gate.set()
        async with app.run(rig.client):
            while not value("events_total", event="slot_moved"):
                await rig.running.watcher.change(0.05)
        assert b"anna" not in generate_latest(registry)


@in_event_loop
async def test_failing_health_is_a_problem_until_it_recovers(monkeypatch, caplog):
    monkeypatch.setattr(checks, "PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(problems, "WRITE_SECONDS", 0.01)
    app, account = bank()
    async with quorate.aio.local() as client, app.run(client, name="w") as running:
        await account.at("anna").balance()
        account.is_sick = True
        while not (shown := await problems.read_problems(running.client)) or shown["w"][0].failures < 2:
            await asyncio.sleep(0.01)
        [problem] = shown["w"]
        assert (problem.subject, problem.action, problem.error) == ("Account 'anna'", "health", "OSError: no database")
        assert caplog.text.count("Traceback") == 1
        account.is_sick = False
        while await problems.read_problems(running.client):
            await asyncio.sleep(0.01)


def test_bucket_includes_its_upper_bound():
    histogram, durations = Histogram(), [0.0, *BUCKETS, BUCKETS[-1] + 1]
    for seconds in durations:
        histogram.add(seconds)
    assert (histogram.counts, histogram.total) == ([2] + [1] * len(BUCKETS), pytest.approx(sum(durations)))
