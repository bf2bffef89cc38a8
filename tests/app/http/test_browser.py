"""Chromium's EventSource follows an output through the loss of its connection."""

import asyncio
import shutil

import pytest

from app.support.apps.http_app import Import, allow_all, create_api
from app.support.web import PATIENCE, eventually, shop

FOLLOW = """() => {
    window.skus = [];
    window.source = new EventSource("/shop/Import/i1/outputs/progress");
    source.onmessage = (event) => skus.push(JSON.parse(event.data).sku);
}"""


@pytest.mark.slow
def test_event_source_resumes_an_output_and_stops_at_its_end():
    browsers = pytest.importorskip("playwright.async_api")
    chromium = shutil.which("chromium") or pytest.skip("chromium is not on the PATH")
    requests = []

    async def authorize(request, call):
        requests.append((request.headers.get("Last-Event-ID"), asyncio.current_task()))
        return await allow_all(request, call)

    async def main():
        options = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        async with shop(create_api(authorize=authorize)) as web, browsers.async_playwright() as playwright:
            page = await (await playwright.chromium.launch(executable_path=chromium, args=options)).new_page()
            page.set_default_timeout(PATIENCE * 1000)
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
    assert [last_event_id for last_event_id, _ in requests] == [None, "1", "3"]
