"""The caller's spans, the attributes of spans, and baggage."""

import contextlib
from collections.abc import AsyncIterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import quorate.aio
import quorate.app as q
from app.support.event_loop import in_event_loop
from app.support.scenario import play
from quorate import LimitExceeded, Unreachable

app, provider, exporter = q.App("traced"), TracerProvider(), InMemorySpanExporter()
provider.add_span_processor(export.SimpleSpanProcessor(exporter))
app.enable_tracing(provider)


@app.sharded(slots=2)
class Relay(q.Component[str]):
    @q.read
    async def baggage(self) -> dict[str, str]:
        with q.headers(user="anna"):
            return dict(baggage.get_all())

    @q.read
    async def pass_on(self, clear: bool) -> dict[str, str]:
        if clear:
            context.attach(baggage.clear())
        return await Relay.at("next", timeout=60).baggage()

    @q.cast
    async def notify(self) -> None: ...

    @q.stream
    async def values(self) -> AsyncIterator[int]:
        for value in range(3):
            yield value


@pytest.fixture(autouse=True)
def _no_spans():
    exporter.clear()


def spans(kind):
    return [span for span in exporter.get_finished_spans() if span.kind.name == kind]


@contextlib.contextmanager
def carrying(values):
    current = context.get_current()
    for name, value in values.items():
        current = baggage.set_baggage(name, value, current)
    token = context.attach(current)
    yield
    context.detach(token)


@in_event_loop
async def test_call_that_reaches_no_worker_has_a_span():
    async with quorate.aio.local() as client, app.connect(client):
        with pytest.raises(Unreachable):
            await Relay.at("a", timeout=0.01).baggage()
    [span] = spans("CLIENT")
    assert not span.status.is_ok
    assert dict(span.attributes) == {
        "rpc.system.name": "quorate", "rpc.method": "Relay/baggage", "quorate.kind": "read",
        "error.type": "Unreachable",
    }  # fmt: skip


def test_sync_caller_has_a_span(url):
    with app.connect_sync(url) as running, pytest.raises(Unreachable):
        running.call(Relay.at("a", timeout=0.01).baggage())
    assert [span.name for span in spans("CLIENT")] == ["Relay.baggage"]


def test_casts_and_streams_are_children_of_their_callers_spans():
    async def scenario():
        await Relay.at("a", timeout=60).notify()
        async for _ in Relay.at("a", timeout=60).values():
            assert not trace.get_current_span().is_recording(), "the loop is not a part of the stream"
        async with contextlib.aclosing(Relay.at("a", timeout=60).values()) as values:
            await anext(values)

    play(app, scenario)
    assert [span.parent.span_id for span in spans("CONSUMER")] == [span.context.span_id for span in spans("PRODUCER")]
    assert {span.parent.span_id for span in spans("SERVER")} == {span.context.span_id for span in spans("CLIENT")}
    assert [span.status.is_ok for span in spans("CLIENT")] == [True, True]
    assert spans("SERVER")[0].attributes["rpc.method"] == "Relay/values"


def test_trace_that_is_passed_as_a_header_is_continued():
    async def scenario():
        with q.headers(traceparent=f"00-{7:032x}-{9:016x}-01"):
            await Relay.at("a", timeout=60).baggage()

    play(app, scenario)
    assert [span.context.trace_id for span in exporter.get_finished_spans()] == [7, 7]


def test_baggage_travels_until_it_is_cleared():
    async def scenario():
        with carrying({"tenant": "acme"}):
            return [await Relay.at("a", timeout=60).pass_on(clear) for clear in (False, True)]

    assert play(app, scenario) == [{"tenant": "acme"}, {}]


def test_largest_baggage_leaves_room_for_headers():
    values = {"a": "x" * 4093, "b": "x" * 4094}

    async def scenario():
        with carrying(values), q.headers(padding="x" * 8000):
            return await Relay.at("a", timeout=60).baggage()

    assert play(app, scenario) == values
    with pytest.raises(LimitExceeded, match="16384 bytes fit"), q.headers(baggage="x" * 16384):
        pass
