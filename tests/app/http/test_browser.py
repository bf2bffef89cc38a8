"""Chromium's EventSource follows an output through the loss of its connection, an overload and an outage."""

import asyncio

import pytest

from app.support.apps.http_app import Import, allow_all, create_api
from app.support.web import PATIENCE, chromium_page, eventually, shop
from quorate import NoQuorum, Overloaded
from quorate.app.http import events

FOLLOW = """() => {
    window.skus = [];
    window.source = new EventSource("/shop/Import/i1/outputs/progress");
    source.onmessage = (event) => skus.push(JSON.parse(event.data).sku);
}"""


@pytest.mark.slow
def test_event_source_resumes_an_output_and_stops_at_its_end(monkeypatch):
    monkeypatch.setattr(events, "RETRY_MILLISECONDS", (10, 10))
    requests = []

    async def authorize(request, call):
        requests.append((request.headers.get("Last-Event-ID"), asyncio.current_task()))
        if error := {2: Overloaded, 3: NoQuorum}.get(len(requests)):
            raise error("try again")
        return await allow_all(request, call)

    async def main():
        async with shop(create_api(authorize=authorize)) as web, chromium_page() as page:
            run = Import.at("i1", timeout=PATIENCE)
            await run.start("line\nbreak")
            await page.goto(str(web.base_url.join("/openapi.json")))
            await page.evaluate(FOLLOW)
            await page.wait_for_function("skus.length === 1")
            requests[0][1].cancel()  # the server drops the connection
            await eventually(requests[0][1].done)
            for text in "missed", "end":
                await run.signal(Import.text, text)
            await page.wait_for_function("source.readyState === EventSource.CLOSED")
            return await page.evaluate("skus")

    assert asyncio.run(main()) == ["line\nbreak", "missed", "end"]
    assert [last_event_id for last_event_id, _ in requests] == [None, "1", "1", "1", "3"]
