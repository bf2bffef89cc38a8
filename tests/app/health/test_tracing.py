"""The caller's spans, the attributes of spans, and baggage."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator

import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider, export, sampling
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator

import quorate.aio
import quorate.app as q
from app.support.apps.scripted_workflow_app import World, running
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


# Unsampled traces

UNSAMPLED = f"00-{7:032x}-{9:016x}-00"


class Choosy(sampling.ParentBased):
    """Samples commits, whatever their parents are."""

    def should_sample(self, parent_context, trace_id, name, *arguments, **named):
        sampler = sampling.ALWAYS_ON if name.startswith("commit") else sampling.ALWAYS_OFF
        return sampler.should_sample(parent_context, trace_id, name, *arguments, **named)


class CountingIds(RandomIdGenerator):
    """The SDK takes an id for each span that it is asked to start."""

    spans = 0

    def generate_span_id(self):
        self.spans += 1
        return super().generate_span_id()


def trace_run(sampler, **headers):
    """Execute a run whose step makes a call. Returns the number of started spans, and what the call has received."""
    world, ids = World(), CountingIds()
    provider = TracerProvider(sampler, id_generator=ids)
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    world.app.enable_tracing(provider)

    @world.app.sharded(slots=1)
    class Witness(q.Component[str]):
        @q.read
        async def look(self) -> tuple[str, dict[str, str]]:
            carrier = {}
            propagate.inject(carrier)
            return trace.format_trace_id(trace.get_current_span().get_span_context().trace_id), carrier

    async def step(self):
        context.attach(baggage.set_baggage("step", "yes"))
        return await Witness.at("a", timeout=60).look()

    async def main():
        async with running(world):
            world.scripts.update(run=lambda self, input: self.evaluate("step"), step=step)
            with q.headers(**headers):
                return await world.Flow.at("run", timeout=60).execute(None)

    seen = asyncio.run(main())
    return ids.spans, seen


@pytest.mark.parametrize("sampler", [sampling.ALWAYS_OFF, sampling.DEFAULT_ON, sampling.ParentBasedTraceIdRatio(0.5)])
def test_unsampled_trace_travels_with_its_baggage_and_starts_one_span(sampler):
    started, (trace_id, carrier) = trace_run(sampler, traceparent=UNSAMPLED, tracestate="a=b", baggage="tenant=acme")
    assert (started, int(trace_id, 16), exporter.get_finished_spans()) == (1, 7, ())
    assert re.fullmatch(f"00-{trace_id}-[0-9a-f]{{16}}-00", carrier.pop("traceparent"))
    assert carrier == {"tracestate": "a=b", "baggage": "tenant=acme,step=yes"}


def test_root_that_is_dropped_still_has_a_trace():
    started, (trace_id, carrier) = trace_run(sampling.DEFAULT_OFF)
    assert (started, bool(int(trace_id, 16)), int(carrier["traceparent"][-2:], 16) & 1) == (1, True, 0)


@pytest.mark.parametrize(
    ("sampler", "name"),
    [
        (Choosy(sampling.ALWAYS_OFF), "commit Flow"),
        (sampling.ALWAYS_ON, "Witness.look"),
        (sampling.TraceIdRatioBased(0.5), "Witness.look"),
        (sampling.ParentBased(sampling.ALWAYS_OFF, remote_parent_not_sampled=sampling.ALWAYS_ON), "Witness.look"),
        (sampling.ParentBased(sampling.ALWAYS_OFF, local_parent_not_sampled=sampling.ALWAYS_ON), "commit Flow"),
    ],
)
def test_other_samplers_may_sample_children_of_an_unsampled_span(sampler, name):
    trace_run(sampler, traceparent=UNSAMPLED)
    assert (name, 7) in {(span.name, span.context.trace_id) for span in exporter.get_finished_spans()}
