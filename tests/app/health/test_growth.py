"""Health foretells a full store."""

import asyncio
import itertools

import pytest

import quorate.aio
import quorate.app as q
from app.support.apps.health_app import health_with, speed_up_monitor
from app.support.event_loop import in_event_loop
from quorate.app.health import growth


@pytest.mark.parametrize(("limit", "most", "unit"), [("keys", 100_000, "keys"), ("store_bytes", 50_000_000, "bytes")])
@in_event_loop
async def test_health_needs_attention_while_the_store_grows_towards_a_limit(limit, most, unit, monkeypatch):
    speed_up_monitor(monkeypatch)
    monkeypatch.setattr(growth, "SAMPLE_SECONDS", 0.05)
    app = q.App("clinic")

    @app.sharded(slots=1)
    class Chart(q.Component[int]):
        @q.call
        async def write(self) -> None:
            await self.state.put("x" * 2000)

    async def fill():
        for number in itertools.count():
            await Chart.at(number, timeout=30).write()
            await asyncio.sleep(0.005)

    async with quorate.aio.local() as client, app.run(client, ttl=60):
        await client.set_limits(**{limit: most})
        await health_with(client)
        filling = asyncio.create_task(fill())
        (reason,) = (await health_with(client, "store_filling"))["health"]["reasons"]
        assert f"of its {most:,} {unit} in use" in reason["text"]
        assert f"`quorate limits {limit}=NUMBER`" in reason["text"]
        filling.cancel()
        await health_with(client)
