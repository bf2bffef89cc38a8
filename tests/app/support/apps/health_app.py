"""An app that a test can break in each way that the health check reports, and functions that read its health."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime
from types import SimpleNamespace

from prometheus_client import CollectorRegistry, generate_latest

import quorate.aio
import quorate.app as q
from cli.running import PATIENCE
from quorate.app.admin.connection import open_admin
from quorate.app.admin.status import read_health
from quorate.app.health import monitor


class Refusal(Exception):
    pass


def breakable_app(version=""):
    """Return a new app with its components, the set of its broken parts, and a function that scrapes it."""
    app, broken, registry = q.App("clinic", version=version), set(), CollectorRegistry()
    app.error(Refusal)
    app.enable_metrics(registry)

    def fail_if_broken(name):
        if name in broken:
            raise OSError(f"no {name}")

    @app.sharded(slots=4)
    class Ward(q.Component[str]):
        async def on_activate(self):
            fail_if_broken("bed")
            self.visits = await self.state.get(int, default=0)

        async def health(self):
            fail_if_broken("oxygen")

        async def on_reminder(self, name):
            fail_if_broken("nurse")

        @q.call(idempotent=True)
        async def visit(self, is_welcome: bool = True) -> None:
            fail_if_broken("doctor")
            if not is_welcome:
                raise Refusal

        @q.call
        async def operate(self) -> None:
            while "surgeon" in broken:
                await asyncio.sleep(0.01)

        @q.call(idempotent=True)
        async def refer(self, to: str, count: int = 1) -> None:
            for _ in range(count):
                await self.send(Lab.at(to).test if to == "lab" else Ward.at(to).visit)

        @q.call(idempotent=True)
        async def plan(self, seconds: float, count: int = 1) -> None:
            at = datetime.fromtimestamp(time.time() + seconds, UTC)
            for number in range(count):
                await self.remind(f"round {number}", at=at)

    @app.sharded(slots=2, where=["lab"])
    class Lab(q.Component[str]):
        @q.call(idempotent=True)
        async def test(self) -> None: ...

    return SimpleNamespace(
        app=app, broken=broken, ward=lambda key, timeout=PATIENCE: Ward.at(key, timeout=timeout),
        registry=registry, scrape=lambda: generate_latest(registry),
    )  # fmt: skip


def speed_up_monitor(monkeypatch):
    """Let workers refresh their facts often."""
    for name in ("TICK_SECONDS", "FRESH_SECONDS", "COUNT_SECONDS", "COUNT_SECONDS_MAX", "QUEUES_SECONDS"):
        monkeypatch.setattr(monitor, name, 0.05)


async def eventually(function):
    """Call a function until its result, which may have to be awaited, is true. Return that."""
    deadline = time.monotonic() + PATIENCE
    while not (result := await result if asyncio.iscoroutine(result := function()) else result):
        assert time.monotonic() < deadline, "the condition did not come true in time"
        await asyncio.sleep(0.02)
    return result


async def health_with(client, *kinds, where=lambda document: True):
    """Wait until the verdict has exactly these kinds of reasons, and return the document."""
    async with open_admin(client, "clinic") as admin:
        document = None

        async def read():
            nonlocal document
            document = await read_health(admin, PATIENCE)
            return {reason["kind"] for reason in document["health"]["reasons"]} == set(kinds) and where(document)

        try:
            await eventually(read)
        except AssertionError:
            raise AssertionError(f"expected {kinds}, and the last was {document}") from None
        return document


def worker(patient, client, name="w1", **options):
    return patient.app.run(client, **{"name": name, "labels": ["lab"], "ttl": PATIENCE, **options})


@contextlib.asynccontextmanager
async def healthy(patient):
    """Run a worker in a cluster of its own, and yield the client once the app is healthy."""
    async with quorate.aio.local() as client, worker(patient, client):
        await health_with(client)
        try:
            yield client
        finally:
            patient.broken.clear()
