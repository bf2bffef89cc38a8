"""Take screenshots of the console, with three nodes and three workers of a small shop under load.

    python tools/console_screenshots.py                  # docs/images/console.png
    python tools/console_screenshots.py --all DIRECTORY  # also every page: light, dark, and on a phone
    python tools/console_screenshots.py --trouble DIRECTORY  # only the app page: with a backlog, and its database down
    python tools/console_screenshots.py --runs DIRECTORY  # only docs/images/timeline.png, and the pages of runs
    python tools/console_screenshots.py --bad-day DIRECTORY  # only docs/images/bad-day.png, and the pages of queues

It needs playwright, chromium on the PATH, and PostgreSQL for --trouble.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import json
import math
import random
import re
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

import quorate.app as q
from quorate import QuorateError, aio
from quorate.testing import PostgresServer, ProcessCluster

TOOLS = Path(__file__).resolve().parent
PAGES = {
    "cluster": "",
    "app": "app",
    "component": f"component?component=Cart&key={b'user-003'.hex()}",
    "jobs": "jobs?job=sync_prices",
    "slots": "slots",
    "coordination": "coordination",
}
BAD_DAY_PAGES = {
    "tasks": "tasks",
    "slots": "slots",
    "runs": "runs",
    "failed": "runs?status=failed",
    "search": "runs?workflow=send_newsletter&arguments=spring",
}

app = q.App("shop", version="2.4.1")


@app.sharded(slots=256)
class Cart(q.Component[str]):
    """The items of one user."""

    @q.call(idempotent=True)
    async def add(self, item: str) -> None:
        """Add an item, and reserve it."""
        items = await self.items()
        await self.state.put(items | {item: items.get(item, 0) + 1})
        await self.state.map("added", float).put(item, time.time())
        await self.remind("abandoned", after=timedelta(days=3))
        await self.send(Stock.at(item).reserve, 1)

    @q.read
    async def items(self) -> dict[str, int]:
        """Return the items."""
        return await self.state.get(dict[str, int], default={})

    @q.call(idempotent=True)
    async def neglect(self) -> None:
        """Set a reminder that is overdue."""
        await self.remind("invoice", at=datetime.now(UTC) - timedelta(minutes=12))

    @q.call(timeout=600)
    async def check_out(self) -> None:
        """Wait for a payment provider that hangs."""
        await asyncio.sleep(600)

    async def on_reminder(self, name: str) -> None:
        """Empty the cart."""
        if name == "invoice":
            raise ConnectionError("the mail server refuses connections")
        await self.state.delete()


@app.sharded(slots=128)
class Stock(q.Component[str]):
    """The reservations of one item."""

    @q.call(idempotent=True)
    async def reserve(self, count: int) -> None:
        """Reserve some."""
        if self.key == "samovar":
            raise LookupError("samovar is not in the catalog")
        await self.state.put(await self.state.get(int, default=0) + count)


@app.cron("0 3 * * 1-5", tz="Europe/Berlin")
async def send_invoices() -> None:
    """Stand for a nightly job."""


@app.every(5)
async def sync_prices() -> None:
    """Stand for a frequent job."""


library = q.App("library")
broken = {"layout"}


@library.workflow(slots=4)
class Import(q.Workflow[int, int]):
    """A long loop with some trouble in it."""

    approved = q.Signal(str)

    async def run(self, pages: int) -> int:
        """Import a book."""
        await self.announce("started", pages)
        for page in range(1, pages + 1):
            if page == 801 and "layout" in broken:
                raise ValueError("unknown layout 'two columns'")
            await self.store(page, await self.scan(f"page-{page:04}.png"))
        if pages == 0:
            raise ValueError("the book has no pages")
        await self.announce("scanned", pages)
        await self.approved.wait(timeout=timedelta(days=2))
        return pages

    @q.step
    async def announce(self, state: str, pages: int) -> None:
        """Stand for a mail."""

    @q.step(retry=q.Retry(attempts=3, pause=0.2))
    async def scan(self, image: str) -> str:
        """Fail once for one page."""
        if image == "page-0412.png" and image not in broken:
            broken.add(image)
            raise ConnectionError("the scanner answered 503 Service Unavailable")
        return "en"

    @q.step
    async def store(self, page: int, language: str) -> None:
        """Stand for a write."""


market = q.App("market", version="7.2.0")
mail = market.queue("mail", concurrency=2, behind=30, retry=q.Retry(attempts=1))
pdf = market.queue("pdf", concurrency=2, retry=q.Retry(attempts=1))
default = market.queue("default", concurrency=4, retry=q.Retry(attempts=20, pause=30))


@market.task(queue=mail)
def send_newsletter(customer: int, campaign: str) -> None:
    """Stand for a mail of which too many were enqueued."""
    time.sleep(1.5)


@market.task(queue=pdf)
def render_invoice(order: int, paper: str) -> None:
    """Fail in two ways."""
    if paper == "remote":
        raise ConnectionError(f"the print service has refused order {order}")
    time.sleep({"A4": 0.7}[paper])


@market.task(queue=default)
def export_orders(month: str) -> None:
    """Hang."""
    time.sleep(3600)


@market.task(queue=default)
def sync_stock(item: str) -> None:
    """Fail, and be retried."""
    raise TimeoutError("the warehouse did not answer within 10 s")


def rebuild_report(day: int) -> None:
    """Stand for the many tasks that are idle."""


for number in range(116):
    market.task(name=f"rebuild_report_{number:03}", queue=default)(rebuild_report)


async def shop() -> None:
    """Call the carts at a rate that rises and falls."""
    while True:
        cart = Cart.at(f"user-{random.randrange(500):03}", timeout=30)
        with contextlib.suppress(QuorateError):  # as in an outage
            await (cart.add(random.choice(["tea", "mug", "kettle"])) if random.random() < 0.2 else cart.items())
        await asyncio.sleep(0.02 + 0.008 * math.sin(time.monotonic() / 5))


async def coordinate(client: aio.Client) -> None:
    """Use one of each thing that the coordination page shows."""
    await Cart.at("user-003").add("samovar")
    await client.put("config/rate-limit", b'{"per_minute": 600}')
    await client.queue("thumbnails").put(b"mug.png")
    await client.counter("orders").increment(1284)
    async with (
        client.services.register("payments", "127.0.0.1", 8443),
        client.election("indexer").campaign(b"web-1"),
        client.lock("migrations"),
    ):
        await asyncio.create_task(client.lock("migrations").acquire(timeout=600))


async def shorten_paths(route: Any) -> None:
    """Keep the directory of this file out of the tracebacks in the pictures."""
    from playwright.async_api import Error

    with contextlib.suppress(Error):  # the page may have been left
        response = await route.fetch()
        body = (await response.text()).replace(str(TOOLS / "console_screenshots.py"), "tasks.py")
        await route.fulfill(response=response, body=body)


@contextlib.asynccontextmanager
async def open_page(link: str) -> AsyncIterator[Any]:
    """Yield a browser page that shows the cluster in the console."""
    from playwright.async_api import async_playwright

    async with async_playwright() as playwright:
        options = ["--disable-gpu", "--disable-quic", "--disable-background-networking"]
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"), args=options)
        page = await browser.new_page(viewport={"width": 1280, "height": 720}, device_scale_factor=1.5)
        await page.route(re.compile(r"/(app|runs)\b"), shorten_paths)
        await page.goto(link)
        await page.goto(urljoin(page.url, "./"))
        yield page


async def photograph_looks(page: Any, directory: Path, name: str) -> None:
    """Take pictures of a page: light, dark, and on a phone."""
    for look, width in (("light", 1280), ("dark", 1280), ("phone", 390)):
        await page.emulate_media(color_scheme="dark" if look == "dark" else "light")
        await page.set_viewport_size({"width": width, "height": 720})
        await page.screenshot(path=directory / f"{name}-{look}.png", full_page=True, scale="css")


async def photograph_trouble(page: Any, directory: Path, database: PostgresServer, kill: Callable[[], None]) -> None:
    """Lose a worker, cause a backlog, and then stop the database."""
    kill()
    await page.wait_for_selector("#events .badge:text('lost')")
    await Cart.at("user-700", timeout=30).neglect()
    for _ in range(120):
        await Cart.at("user-701", timeout=30).add("samovar")
    hanging = [asyncio.create_task(Cart.at("user-702", timeout=600).check_out()) for _ in range(3)]
    await page.wait_for_selector("#reasons :text('waiting messages')", timeout=120_000)
    await photograph_looks(page, directory, "backlog")
    database.stop()
    await page.wait_for_selector("#store .badge:text('down')")
    await photograph_looks(page, directory, "database-down")
    for call in hanging:
        call.cancel()


async def photograph_runs(url: str, link: str, directory: Path) -> None:
    """Let runs get stuck, repair them, and take pictures on the way."""
    async with open_page(link) as page:
        base = page.url
        async with library.run(url, name="import-1"):
            for id, pages in ("moby-dick", 1000), ("leaflet", 2), ("blank-1", 0), ("blank-2", 0):
                await Import.at(id, timeout=60).start(pages)
            await page.goto(base + "runs?status=stuck")
            await page.wait_for_selector("#runs-stuck :text('moby-dick')", timeout=120_000)
            await photograph_looks(page, directory, "runs")
            await page.goto(base + "runs?id=moby-dick")
            await photograph_looks(page, directory, "stuck")
            await page.click("text=Resume from step 1")
            await photograph_looks(page, directory, "resume-from")
            await page.goto(base + "runs?status=stuck")
            await page.click("text=Resume all that match")
            await photograph_looks(page, directory, "resume-all")
            broken.remove("layout")
            await page.click("button:text('Confirm')")
            await photograph_looks(page, directory, "result")
            await page.goto(base + "runs?id=moby-dick")
            await page.wait_for_selector("#timeline :text('times out')", timeout=120_000)
            await page.click("#loop-2 summary")
            await page.mouse.move(0, 0)
            await page.emulate_media(color_scheme="light")
            await page.set_viewport_size({"width": 1200, "height": 720})
            await page.screenshot(path=TOOLS.parent / "docs/images/timeline.png", full_page=True, scale="css")
            await photograph_looks(page, directory, "timeline")
        await page.goto(base)
        await page.wait_for_selector("#apps .badge:text('unavailable')")
        await photograph_looks(page, directory, "unavailable")


async def cause_bad_day(seconds: float) -> None:
    """Let tasks fail and hang, and enqueue more mail than the workers can send."""
    await render_invoice.aenqueue_many((order, "remote" if order % 5 < 3 else "B9") for order in range(4000, 4100))
    await render_invoice.aenqueue_many((order, "A4") for order in range(4400, 5000))
    await sync_stock.aenqueue_many((item,) for item in ("tea", "mug", "kettle"))
    await export_orders.aenqueue_many((month,) for month in ("2030-01", "2030-02"))
    for round in range(50):
        await send_newsletter.aenqueue_many((10_000 + 30 * round + number, "spring") for number in range(30))
        await asyncio.sleep(seconds / 50)


async def photograph_bad_day(url: str, link: str, directory: Path, seconds: float, stop: Callable[[], None]) -> None:
    """Watch a queue fall behind, cancel its tasks, and stop the workers."""
    async with open_page(link) as page:
        base = page.url
        await page.goto(base + "app")
        await page.wait_for_selector(".heading :text('2 workers')", timeout=120_000)
        async with market.connect(url):
            await cause_bad_day(seconds)
        await page.wait_for_selector("#queues .badge:text('behind')", timeout=120_000)
        await page.set_viewport_size({"width": 1366, "height": 768})
        await page.screenshot(path=TOOLS.parent / "docs/images/bad-day.png", scale="css")
        await photograph_looks(page, directory, "bad-day")
        for name, path in BAD_DAY_PAGES.items():
            await page.goto(base + path)
            await page.wait_for_selector("#none", state="detached")
            await photograph_looks(page, directory, name)
        await page.click("text=Cancel all that match")
        await page.wait_for_selector("#asking")
        await photograph_looks(page, directory, "cancel-all")
        await page.click("button:text('Confirm')")
        await photograph_looks(page, directory, "progress")
        await page.goto(base + "app")
        stop()
        await page.wait_for_selector("#no-worker", timeout=120_000)
        await page.wait_for_selector("#attempts :text('no worker')")
        await photograph_looks(page, directory, "stopped")


async def photograph(
    url: str, link: str, seconds: float, directory: Path | None, trouble: Callable[[Any], Awaitable[None]] | None
) -> None:
    """Load the shop, and take the pictures."""
    async with aio.connect(url) as client, app.connect(client), open_page(link) as page:
        tasks = [asyncio.create_task(shop()) for _ in range(10)]
        base = page.url
        await page.goto(base + "app")
        if trouble is not None:
            await page.wait_for_selector(".heading .badge:text('healthy')")
            await trouble(page)
        else:
            await asyncio.sleep(seconds)
            await page.screenshot(path=TOOLS.parent / "docs/images/console.png", full_page=True)
        if directory is not None:
            tasks.append(asyncio.create_task(coordinate(client)))
            await asyncio.sleep(3)
            for name, path in PAGES.items():
                await page.goto(base + path)
                await photograph_looks(page, directory, name)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def main() -> None:
    """Start the processes, and end them afterwards."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--all", type=Path, metavar="DIRECTORY")
    parser.add_argument("--trouble", type=Path, metavar="DIRECTORY")
    parser.add_argument("--runs", type=Path, metavar="DIRECTORY")
    parser.add_argument("--bad-day", type=Path, metavar="DIRECTORY")
    parser.add_argument("--seconds", type=float, default=68, help="how long the charts fill")
    options = parser.parse_args()
    with ProcessCluster() as cluster, contextlib.ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "quorate", *arguments, f"--url={cluster.url}"]
            process = stack.enter_context(subprocess.Popen(command, cwd=TOOLS, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        output = start("console", "--allow-actions", "--listen=0", "--json").stdout
        assert output is not None, "it is a pipe"
        link = json.loads(output.readline())["url"]
        if options.runs:
            asyncio.run(photograph_runs(cluster.url, link, options.runs))
            return
        if options.bad_day:
            workers = [start("app", "run", "console_screenshots:market", f"--name=worker-{name}") for name in "12"]

            def stop() -> None:
                for worker in workers:
                    worker.kill()

            asyncio.run(photograph_bad_day(cluster.url, link, options.bad_day, options.seconds, stop))
            return
        database = stack.enter_context(PostgresServer()) if options.trouble else None
        store = "cluster" if database is None else database.store_url("shop")
        workers = [
            start(
                "app",
                "run",
                "console_screenshots:app",
                f"--name=web-{number}",
                f"--zone=zone-{zone}",
                f"--store={store}",
            )
            for number, zone in enumerate("abc", 1)
        ]
        trouble = None
        if database is not None:
            trouble = functools.partial(
                photograph_trouble, directory=options.trouble, database=database, kill=workers[-1].kill
            )
        asyncio.run(photograph(cluster.url, link, options.seconds, options.all, trouble))


if __name__ == "__main__":
    main()
