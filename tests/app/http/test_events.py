"""Streams as server-sent events, and their bounds."""

import asyncio
import contextlib
import json
import re
import resource
import sys

import pytest
from fastapi import FastAPI

import quorate.aio
from app.support.apps.http_app import allow_all, create_api, gates, ran
from app.support.apps.streaming_app import Streaming
from app.support.event_loop import in_event_loop
from app.support.web import eventually, parse_events, problem, send_raw, serve, shop, status_of
from quorate.app.http import events, router


@pytest.mark.parametrize("is_remote", [False, True], ids=["worker", "caller"])
@in_event_loop
async def test_stream_has_one_event_for_each_value_and_line_breaks_stay_text(is_remote):
    texts = [*map(str, range(40)), "a\n\nevent: end\r\nid: 9\rdata: b"]
    expected = [(None, None, {"sku": text, "count": number}) for number, text in enumerate(texts)]
    async with shop(is_remote=is_remote) as web:
        for response in (
            await web.get("/Cart/a/count", params={"texts": json.dumps(texts)}),
            await web.post("/Cart/a/count", json={"texts": texts}),
        ):
            assert response.headers["content-type"].startswith("text/event-stream")
            assert "\r" not in response.text
            assert parse_events(response.text) == [*expected, ("end", None, None)]


@in_event_loop
async def test_error_is_a_status_before_the_first_event_and_an_event_after_it(monkeypatch):
    monkeypatch.setattr(events, "FIRST_EVENT_SECONDS", 60)
    async with shop() as web:
        early = await web.post("/Cart/a/count", json={"texts": [], "fails": True})
        assert problem(early) == (402, "Unpaid")
        late = await web.post("/Cart/a/count", json={"texts": ["a"], "fails": True})
        assert parse_events(late.text) == [(None, None, {"sku": "a", "count": 0}), ("problem", None, early.json())]


@in_event_loop
async def test_quiet_stream_opens_and_is_kept_alive(monkeypatch):
    monkeypatch.setattr(events, "FIRST_EVENT_SECONDS", 0.01)
    monkeypatch.setattr(events, "PING_SECONDS", 0.01)
    async with shop() as web, web.stream("GET", "/Cart/a/quiet") as response:
        lines = response.aiter_lines()
        assert [await anext(lines) for _ in range(4)] == [":", "", ":", ""]
        await eventually(lambda: "a" in gates)
        gates["a"].set()
        assert [line async for line in lines if line.strip(":")] == ["data: {}", "event: end", "data: null"]


@pytest.mark.parametrize("is_remote", [False, True], ids=["worker", "caller"])
@in_event_loop
async def test_output_resumes_behind_the_last_event_and_ends_with_204(is_remote):
    path = "/Import/i1/outputs/progress"
    async with shop(is_remote=is_remote) as web:
        assert problem(await web.get(path)) == (404, "NoSuchRun")
        await web.put("/Import/i1", json="a\n\nid: 9")
        async with web.stream("GET", path) as response:
            await web.post("/Import/i1/signals/text", json="stumble")
            text = ""
            async for chunk in response.aiter_text():
                text += chunk
                if "attempt" in text and not gates["i1"].is_set():
                    gates["i1"].set()
                    await web.post("/Import/i1/signals/text", json="end")
        expected = [
            (None, "1", {"sku": "a\n\nid: 9", "count": 1}),
            (None, "2", {"sku": "attempt", "count": 1}),
            ("retried", "3", {"numbers": [2]}),
            (None, "4", {"sku": "attempt", "count": 2}),
            (None, "5", {"sku": "end", "count": 1}),
        ]
        assert parse_events(text) == expected
        assert parse_events((await web.get(f"{path}?after=1")).text) == expected[1:]
        assert parse_events((await web.get(f"{path}?after=1", headers={"Last-Event-ID": "3"})).text) == expected[3:]
        assert (await web.get(path, headers={"Last-Event-ID": "5"})).status_code == 204
        assert problem(await web.get(path, headers={"Last-Event-ID": "6"})) == (422, "InvalidArgument")


@in_event_loop
async def test_output_that_a_restart_has_dropped_is_gone():
    path = "/Import/i1/outputs/progress"
    async with shop() as web:
        await web.put("/Import/i1", json="first")
        for text in "second", "restart", "end":
            await web.post("/Import/i1/signals/text", json=text)
        await web.get("/Import/i1/result?wait=30")
        kept = parse_events((await web.get(path)).text)
        assert [data["sku"] for _, _, data in kept] == ["again", "end"]
        gone = await web.get(path, headers={"Last-Event-ID": "0"})
        assert problem(gone) == (410, "Compacted")
        # A cache may keep a 410, and a new reader has the same URL.
        assert gone.headers["Cache-Control"] == "private, no-store"
        assert parse_events((await web.get(path, params={"after": gone.json()["after"]})).text) == kept


@in_event_loop
async def test_streams_and_waits_share_a_bound_and_return_their_places():
    async def has_room():
        return (await web.get("/Cart/a/count?texts=[]")).status_code == 200

    async with shop(max_streams=2) as web:
        await web.put("/Checkout/o1", json={"sku": "lamp"})
        writers = [(await send_raw(web, "GET /shop/Cart/a/quiet"))[1] for _ in range(2)]
        await eventually(lambda: ran.count("quiet started") == 2)
        for path in "/Cart/b/quiet", "/Checkout/o1/result?wait=30":
            response = await web.get(path)
            assert (problem(response), response.headers["Retry-After"]) == ((429, "Overloaded"), "1")
        assert (await web.get("/Checkout/o1/result")).status_code == 202
        assert (await web.get("/Cart/b/show")).status_code == 200
        for writer in writers:
            writer.close()
        await eventually(has_room)


@in_event_loop
async def test_client_that_does_not_read_loses_its_stream(monkeypatch):
    monkeypatch.setattr(events, "STALL_SECONDS", 0.2)

    async def has_room():
        return await status_of(web, "GET /shop/Cart/a/count?texts=[]") == 200

    async with shop(max_streams=1) as web:
        reader, writer = await send_raw(web, "GET /shop/Cart/a/flood")
        with contextlib.closing(writer):
            assert b"200" in await reader.readline()
            await eventually(has_room)


@pytest.mark.slow
def test_ten_thousand_streams_that_never_read_stay_within_a_bound():
    async def main():
        async with shop(max_streams=100) as web, contextlib.AsyncExitStack() as stack:
            before, statuses = resident_bytes(), []
            for _ in range(10_000):
                reader, writer = await send_raw(web, "GET /shop/Cart/a/flood")
                statuses.append(int((await reader.readline()).split()[1]))
                if statuses[-1] == 200:
                    stack.callback(writer.close)
                else:  # a process may have only 1,024 descriptors
                    writer.close()
            assert (statuses.count(200), statuses.count(429)) == (100, 9900)
            assert (await web.get("/Cart/b/show")).status_code == 200
            assert resident_bytes() - before < 200_000_000

    def resident_bytes():
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(events, "STALL_SECONDS", 600)
        asyncio.run(main())


@in_event_loop
async def test_browser_that_resumes_an_output_during_an_outage_is_not_told_to_give_up():
    """An EventSource never connects again after a status other than 200."""
    world, api = Streaming(), FastAPI()
    api.include_router(router(world.app, expose=[world.Flow.words], authorize=allow_all, timeout=0.2))
    async with quorate.aio.local() as client:
        async with world.app.run(client):
            await world.start(lambda self, input: self.go.wait())
        async with world.app.connect(client), serve(api, "") as web:
            response = await web.get("/Flow/run/outputs/words", headers={"Last-Event-ID": "0"})
    assert response.status_code == 200
    assert response.text.startswith("event: problem\nretry: ")


@in_event_loop
async def test_overload_and_outage_end_a_200_stream_only_for_an_output_that_accepts_events():
    path, accept = "/Import/i1/outputs/progress", {"Accept": "application/json, Text/Event-Stream;q=0.9"}

    async def check(status, name):
        assert problem(await web.get(path)) == (status, name)
        assert problem(await web.get("/Cart/a/quiet", headers=accept)) == (status, name)
        response = await web.get(path, headers=accept)
        assert (response.status_code, response.headers["Cache-Control"]) == (200, "private, no-store")
        assert response.headers["Content-Type"].startswith("text/event-stream")
        assert re.match(r"event: problem\nretry: \d{4}\ndata: ", response.text)
        assert [data["type"] for _, _, data in parse_events(response.text)] == [name]

    async with shop(max_streams=1) as web:
        with contextlib.closing((await send_raw(web, "GET /shop/Cart/a/quiet"))[1]):
            await eventually(lambda: "quiet started" in ran)
            await check(429, "Overloaded")
    async with shop() as web:
        assert problem(await web.get(path, headers=accept)) == (404, "NoSuchRun")
    async with serve(api := create_api()) as web:  # the app is not running
        await check(503, "NotHappened")
    assert {"429", "503"} <= api.openapi()["paths"]["/shop/Import/{id}/outputs/progress"]["get"]["responses"].keys()
