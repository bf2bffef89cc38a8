"""Values of 100 levels work everywhere, and the sender refuses a deeper one."""

import dataclasses
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, InvalidArgument
from quorate._nesting import check_depth, is_too_deep
from quorate.testing import run_app

MOST = 100
REFUSAL = f"at most {MOST} levels"
PATIENCE = 60


@dataclasses.dataclass
class Link:
    next: Link | None


class Model(pydantic.BaseModel):
    next: Model | None


def nested(levels, wrap=lambda inner: [inner], value=None):
    for _ in range(levels):
        value = wrap(value)
    return value


KINDS = {
    "list": (Any, lambda inner: [inner]),
    "dict": (dict, lambda inner: {"next": inner}),
    "dataclass": (Link, Link),
    "model": (Model, lambda inner: Model(next=inner)),
}


def declare(kind):
    annotation, wrap = KINDS[kind]
    app = q.App("deep")

    @app.sharded
    class Box(q.Component[str]):
        @q.call(idempotent=True)
        async def store(self, value: annotation) -> annotation:
            await self.state.put(value)
            return value

        @q.read
        async def load(self) -> annotation:
            return await self.state.get(annotation, default=None)

        @q.call
        async def make(self, levels: int, use: str) -> annotation:
            value = nested(levels, wrap)
            if use == "state":
                await self.state.put(value)
            elif use == "map":
                await self.state.map("values", annotation).put("key", value)
            elif use == "message":
                await self.send(Box.at("receiver").store, value)
            return value if use == "result" else nested(1, wrap)

        @q.stream
        async def stream(self, levels: int) -> AsyncIterator[annotation]:
            yield nested(levels, wrap)

    @app.task
    def echo(value: annotation) -> annotation:
        return value

    @app.workflow
    class Flow(q.Workflow[annotation, annotation]):
        given = q.Signal(annotation)

        async def run(self, value: annotation) -> annotation:
            await self.step(await Box.at("flow").store(await echo.execute(value)))
            return await self.given.wait()

        @q.step
        async def step(self, value: annotation) -> annotation:
            return value

    return app, Box, echo, Flow, wrap


@pytest.mark.parametrize("kind", KINDS)
@in_event_loop
async def test_deepest_value_arrives_everywhere(kind):
    app, box, echo, flow, wrap = declare(kind)
    value = nested(MOST, wrap)
    async with run_app(app) as rig:
        anna = box.at("anna", timeout=PATIENCE)
        assert await anna.store(value) == await anna.make(MOST, "result") == value
        for use in "state", "map", "message":
            await anna.make(MOST, use)
        assert [item async for item in anna.stream(MOST)] == [value]
        await app.broadcast("news", value)
        id = await echo.aenqueue(value)
        await rig.settle()
        assert await echo.at(id).result(timeout=PATIENCE) == await box.at("receiver").load() == value
        await flow.at("run").start(value)
        await flow.at("run").signal(flow.given, value)
        assert await flow.at("run").result(timeout=PATIENCE) == value


@pytest.mark.parametrize(
    ("kind", "levels"), [*((kind, MOST + 1) for kind in KINDS), ("list", 400), ("dict", 400), ("list", 50_000)]
)
@in_event_loop
async def test_sender_refuses_a_deeper_value(kind, levels):
    app, box, echo, flow, wrap = declare(kind)
    value = nested(levels, wrap)
    async with run_app(app):
        anna = box.at("anna", timeout=PATIENCE)
        await flow.at("run").start(nested(1, wrap))
        senders = [
            anna.store,
            echo.start,
            echo.aenqueue,
            flow.at("other").start,
            lambda value: flow.at("run").signal(flow.given, value),
        ]
        for send in senders:
            with pytest.raises(InvalidArgument, match=REFUSAL):
                await send(value)
        with pytest.raises(ValueError, match=REFUSAL):
            await app.broadcast("news", value)
        for use in "result", "state", "map", "message":
            with pytest.raises(CallFailed, match=REFUSAL):
                await anna.make(levels, use)
        with pytest.raises(CallFailed, match=REFUSAL):
            await anext(anna.stream(levels))


def depth_of(value):
    if not isinstance(value, (list, dict)):
        return 0
    return 1 + max(map(depth_of, value.values() if isinstance(value, dict) else value), default=0)


LIKE_ARRAYS = st.sampled_from([0, 1, 2, 3, 4, 8, 16, 31, 32, 255, 256, 70_000]).map(lambda size: b"\x91" * size)
SCALARS = (
    st.none()
    | st.booleans()
    | st.floats()
    | st.integers(-(2**63), 2**64 - 1)
    | LIKE_ARRAYS
    | LIKE_ARRAYS.map(lambda data: "ё" * (len(data) // 2))
    | LIKE_ARRAYS.map(lambda data: msgspec.msgpack.Ext(1, data))
)
WIDE = st.sampled_from([[0] * 16, [0] * 70_000, dict.fromkeys(range(16)), dict.fromkeys(range(70_000))])


@given(
    st.recursive(
        SCALARS | WIDE, lambda items: st.lists(items) | st.dictionaries(st.text(max_size=2), items), max_leaves=8
    )
)
def test_depth_is_measured_exactly_after_any_value(value):
    deepest = [nested(MOST - 1 - depth_of(value), value=value), nested(MOST - 1)]
    assert check_depth(msgspec.msgpack.encode(deepest))
    assert not is_too_deep(deepest)
    for deeper in [[deepest[0]], None], [deepest[0], nested(MOST)]:
        assert is_too_deep(deeper)
        with pytest.raises(ValueError, match=REFUSAL):
            check_depth(msgspec.msgpack.encode(deeper))
