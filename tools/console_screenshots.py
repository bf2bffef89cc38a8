"""Take screenshots of the console, with three nodes and three workers of a small shop under load.

    python tools/console_screenshots.py                  # docs/images/console.png
    python tools/console_screenshots.py --all DIRECTORY  # also every page: light, dark, and on a phone

It needs playwright, and chromium on the PATH.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import random
import shutil
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import quorate.app as q
from quorate import aio
from quorate.testing import ProcessCluster

TOOLS = Path(__file__).resolve().parent
PAGES = {
    "cluster": "",
    "app": "app",
    "component": f"component?component=Cart&key={b'user-003'.hex()}",
    "jobs": "jobs?job=sync_prices",
    "coordination": "coordination",
}

app = q.App("shop")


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

    async def on_reminder(self, name: str) -> None:
        """Empty the cart."""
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


async def shop() -> None:
    """Call the carts at a rate that rises and falls."""
    while True:
        cart = Cart.at(f"user-{random.randrange(500):03}", timeout=30)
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


async def photograph(url: str, link: str, seconds: float, directory: Path | None) -> None:
    """Load the shop, and take the pictures."""
    from playwright.async_api import async_playwright

    async with aio.connect(url) as client, app.connect(client), async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--disable-gpu", "--disable-quic"]
        )
        page = await browser.new_page(viewport={"width": 1280, "height": 720}, device_scale_factor=1.5)
        tasks = [asyncio.create_task(shop()) for _ in range(10)]
        await page.goto(link)
        base = page.url
        await page.goto(base + "app")
        await asyncio.sleep(seconds)
        await page.screenshot(path=TOOLS.parent / "docs/images/console.png", full_page=True)
        if directory is not None:
            tasks.append(asyncio.create_task(coordinate(client)))
            await asyncio.sleep(3)
            for name, path in PAGES.items():
                await page.goto(base + path)
                for look, width in (("light", 1280), ("dark", 1280), ("phone", 390)):
                    await page.emulate_media(color_scheme="dark" if look == "dark" else "light")
                    await page.set_viewport_size({"width": width, "height": 720})
                    await page.screenshot(path=directory / f"{name}-{look}.png", full_page=True, scale="css")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def main() -> None:
    """Start the processes, and end them afterwards."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--all", type=Path, metavar="DIRECTORY")
    parser.add_argument("--seconds", type=float, default=58, help="how long the charts fill")
    options = parser.parse_args()
    with ProcessCluster() as cluster, contextlib.ExitStack() as stack:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "quorate", *arguments, f"--url={cluster.url}"]
            process = stack.enter_context(subprocess.Popen(command, cwd=TOOLS, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        for number, zone in enumerate("abc", 1):
            start("app", "run", "console_screenshots:app", f"--name=web-{number}", f"--zone=zone-{zone}")
        output = start("console", "--allow-actions", "--json").stdout
        assert output is not None, "it is a pipe"
        asyncio.run(photograph(cluster.url, json.loads(output.readline())["url"], options.seconds, options.all))


if __name__ == "__main__":
    main()
