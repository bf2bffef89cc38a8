"""Methods, caching, encodings and errors mean what the standards and the OpenAPI document say."""

import contextlib
import enum
import gzip
import json
import logging
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from fastapi import Depends, FastAPI, Response
from openapi_schema_validator import OAS31Validator

import quorate.aio
import quorate.app as q
from app.support.apps import http_app
from app.support.apps.http_app import allow_all, create_api, ran
from app.support.event_loop import in_event_loop
from app.support.web import problem, serve, shop
from quorate import NoQuorum
from quorate.app.http import problems, router
from quorate.testing import run_app

JSON = {"Content-Type": "application/json"}

app = q.App("lab")


class Level(enum.IntEnum):
    LOW = 1


class Reading(pydantic.BaseModel):
    value: float
    others: dict[str, float | str] = {}


class Batch(pydantic.BaseModel):
    readings: list[Reading]


@dataclass
class Sample:
    value: float
    values: list[float | None]
    reading: Reading
    share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0


@dataclass
class Counts:
    count: int
    level: Level
    sides: Literal[2, 4]
    more: dict[str, int | None]
    anything: Any


@app.error(status=429)
class Busy(Exception):
    pass


@app.singleton
class Lab(q.Component[None]):
    @q.read
    async def measure(self) -> Sample:
        return Sample(math.nan, [math.inf], Reading(value=math.nan, others={"a": -math.inf}))

    @q.read
    async def mean(self) -> float:
        return math.nan

    @q.read
    async def describe(self, number: int, counts: Counts | None = None) -> str:
        return repr((number, counts))

    @q.call
    async def store(self, batch: Batch) -> None: ...

    @q.call
    async def book(self) -> None:
        await self.state.put(1)
        raise Busy

    @q.read
    async def bookings(self) -> int:
        return await self.state.get(int, default=0)

    @q.stream
    async def echo(self, text: str) -> AsyncIterator[str]:
        yield text


@contextlib.asynccontextmanager
async def lab(**options):
    api = FastAPI(**options)
    exposed = [Lab.measure, Lab.mean, Lab.describe, Lab.store, Lab.book, Lab.bookings, Lab.echo]
    api.include_router(router(app, expose=exposed, authorize=allow_all, timeout=60))
    async with run_app(app), serve(api, "") as web:
        yield web


@in_event_loop
async def test_head_has_the_status_and_headers_of_get_and_starts_no_stream():
    async def authorize(request, call):
        return call.key != "foreign" and q.Allow("anna")

    async with shop(authorize=authorize) as web:
        await web.put("/Import/done", json="end")
        await web.get("/Import/done/result?wait=30")
        for path in (
            "/Cart/a/search?text=a", "/Cart/a/search", "/Cart/foreign/show", "/Cart/foreign/quiet", "/Till/total",
            "/Cart/a/count?texts=[]", "/Import/done", "/Import/none", "/Import/done/result",
            "/Import/done/outputs/progress", "/Import/done/outputs/progress?after=1", "/Import/none/outputs/progress",
        ):  # fmt: skip
            head, get = await web.head(path), await web.get(path)
            del head.headers["Date"], get.headers["Date"]
            assert (head.status_code, head.headers, head.content) == (get.status_code, get.headers, b""), path
        assert (await web.head("/Cart/a/quiet")).status_code == 200
        assert "quiet started" not in ran


@in_event_loop
async def test_head_of_an_open_output_ends_and_returns_its_place():
    async with shop(max_streams=2) as web:
        await web.put("/Import/open", json="first")
        for _ in range(5):  # on one connection, which a response that goes on would block
            assert (await web.head("/Import/open/outputs/progress")).status_code == 200


@in_event_loop
async def test_allow_has_all_methods_of_a_path():
    async with shop() as web:
        for path, methods in {
            "/Cart/a/add": "POST", "/Cart/a/lookup": "POST", "/Cart/a/show": "GET HEAD POST",
            "/Cart/a/count": "GET HEAD POST", "/Checkout/a": "GET HEAD PUT", "/Checkout/a/result": "GET HEAD",
        }.items():  # fmt: skip
            response = await web.delete(path)
            assert (response.status_code, sorted(response.headers["Allow"].split(", "))) == (405, methods.split())


@in_event_loop
async def test_no_response_may_be_stored_by_a_cache():
    async with shop() as web:
        await web.put("/Import/done", json="end")
        for path in (
            "/Cart/a/show", "/Cart/a/search", "/Cart/a/count?texts=[]", "/Import/none", "/Import/done",
            "/Import/done/result?wait=30", "/Import/done/outputs/progress?after=1", "/Import/none/outputs/progress",
        ):  # fmt: skip
            assert (await web.get(path)).headers.get_list("Cache-Control") == ["private, no-store"], path


@in_event_loop
async def test_dependency_can_allow_caching():
    async def cache(response: Response):
        response.headers["Cache-Control"] = "max-age=5"

    async with lab(dependencies=[Depends(cache)]) as web:
        assert (await web.get("/Lab/bookings")).headers["Cache-Control"] == "max-age=5"


@in_event_loop
async def test_event_is_one_line_for_a_client_that_splits_at_all_line_breaks():
    text = "a\u2028b\u2029c\x85d\x0b\x0c\x1c\x1d\x1e\r\né…\\\u2028"
    async with lab() as web, web.stream("POST", "/Lab/echo", json={"text": text}) as response:
        lines = [line async for line in response.aiter_lines() if line.startswith("data: ")]
    assert [json.loads(line.removeprefix("data: ")) for line in lines] == [text, None]


@in_event_loop
async def test_compressed_body_is_refused_as_such():
    body = b'{"number": 1}'
    async with lab() as web:
        headers = JSON | {"Content-Encoding": "gzip"}
        response = await web.post("/Lab/describe", content=gzip.compress(body), headers=headers)
        assert (problem(response), response.headers["Accept-Encoding"]) == ((415, "Compressed"), "identity")
        assert "Accept-Encoding" not in (await web.post("/Lab/describe", content=body)).headers
        # Middleware that decompresses a body may leave the header.
        assert (await web.post("/Lab/describe", content=body, headers=headers)).status_code == 200


@in_event_loop
async def test_response_with_nan_fits_its_schema():
    async with lab() as web:
        document = (await web.get("/openapi.json")).json()

        def fits(value, path):
            schema = document["paths"][path]["get"]["responses"]["200"]["content"]["application/json"]["schema"]
            return OAS31Validator(schema | {"components": document["components"]}).is_valid(value)

        sample = (await web.get("/Lab/measure")).json()
        assert sample["reading"] == {"value": None, "others": {"a": None}}
        assert fits(sample, "/Lab/measure")
        assert not fits(sample | {"share": None}, "/Lab/measure")
        assert not fits(sample | {"value": "text"}, "/Lab/measure")
        assert fits((await web.get("/Lab/mean")).json(), "/Lab/mean")
    body = document["paths"]["/Lab/store"]["post"]["requestBody"]["content"]["application/json"]["schema"]
    request = OAS31Validator(body | {"components": document["components"]})
    assert [request.is_valid({"batch": {"readings": [{"value": value}]}}) for value in (1, None)] == [True, False]


@in_event_loop
async def test_number_without_a_fraction_is_an_integer():
    body = '{"number": 1e2, "counts": {"count": -3.0, "level": 1.0, "sides": 4.0, "more": {"a": 0.0}, "anything": 1.0}}'
    async with lab() as web:
        response = await web.post("/Lab/describe", content=body, headers=JSON)
        assert response.json() == repr((100, Counts(-3, Level.LOW, 4, {"a": 0}, 1.0)))
        assert (await web.get("/Lab/describe?number=1.0")).json() == "(1, None)"
        for text in "1.5", "1.0000000000000000001", "9007199254740993.0", "1e999", "1e-999":
            assert problem(await web.get(f"/Lab/describe?number={text}")) == (422, "InvalidArgument", "number")


def test_classes_of_one_name_have_distinct_titles():
    shipping, api = q.App("shipping"), FastAPI()
    first, second = make_dataclass("Line", [("sku", str)]), pydantic.create_model("Line", text=(str, ...))
    of_host = pydantic.create_model("Line", number=(int, ...))

    @shipping.singleton
    class Parcel(q.Component[None]):
        @q.call
        async def label(self, line: first) -> second: ...

    @api.get("/line")
    async def line() -> of_host: ...

    api.include_router(router(shipping, expose=[Parcel.label], authorize=allow_all))
    titles = [schema["title"] for schema in api.openapi()["components"]["schemas"].values()]
    assert sorted(title for title in titles if "Line" in title) == ["Line", "Shipping_Line", "Shipping_Line2"]


@in_event_loop
async def test_many_invalid_parts_are_counted_and_not_described(monkeypatch):
    """pydantic holds the GIL while it describes them, so the thread of the parser would block the event loop."""
    described, errors = [], pydantic.ValidationError.errors
    monkeypatch.setattr(
        pydantic.ValidationError, "errors", lambda error: described.append(error.error_count()) or errors(error)
    )
    async with lab() as web:
        many = await web.post("/Lab/store", json={"batch": {"readings": 2000 * [{}]}})
        few = await web.post("/Lab/store", json={"batch": {"readings": 2 * [{}]}})
    assert problem(many) == (422, "InvalidArgument", "batch")
    assert "2,000 parts" in many.json()["detail"]
    assert problem(few) == (422, "InvalidArgument", "batch.readings[0].value")
    assert set(described) == {2}


@in_event_loop
async def test_declared_error_with_status_429_has_its_own_type_because_its_write_stays():
    async with lab() as web:
        assert problem(await web.post("/Lab/book", json={})) == (429, "Busy")
        assert (await web.get("/Lab/bookings")).json() == 1


@pytest.mark.parametrize("cause", ["no worker of the app shop hosts Cart", "the login has no quorum"])
@in_event_loop
async def test_cause_of_a_503_is_logged_once_and_not_sent(cause, caplog, monkeypatch):
    monkeypatch.setattr(problems, "_quiet_until", {})
    monkeypatch.setattr(problems, "LOG_PAUSE_SECONDS", 3600)

    async def authorize(request, call):
        if "login" in cause:
            raise NoQuorum(cause)
        return q.Allow("anna")

    async with quorate.aio.local() as client:
        async with http_app.app.run(client):
            pass
        async with http_app.app.connect(client), serve(create_api(authorize=authorize, timeout=0.05)) as web:
            responses = [await web.get("/Cart/a/show") for _ in range(3)]
    assert {problem(response) for response in responses} == {(503, "NotHappened")}
    assert "log" in responses[0].json()["detail"]
    assert cause not in responses[0].text
    assert [record.levelno for record in caplog.records if cause in record.getMessage()] == [logging.WARNING]
