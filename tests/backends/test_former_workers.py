"""A worker that has stopped leaves nothing behind in PostgreSQL."""

import asyncio

from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.test_long_life import PATIENCE, declare
from backends.setups import installed
from quorate.app.delivery import orphans
from quorate.app.stores.postgres import continuity
from quorate.testing import PostgresServer


@in_event_loop
async def test_stopped_worker_leaves_no_rows_in_postgres(monkeypatch):
    monkeypatch.setattr(orphans, "IDLE_SECONDS", 0.1)
    monkeypatch.setattr(continuity, "DELETE_WRITERS_SECONDS", PATIENCE)
    (app, agent), (same_app, _) = declare(), declare()

    def select(query):
        return asyncio.to_thread(server.sql, "SET search_path = quorate", f"SELECT {query}")

    with installed(PostgresServer, {"fsync": "off"}) as server:
        async with app.run(server.url, name="veteran", ttl=30) as veteran:
            async with same_app.run(server.url, name="former", ttl=30):
                await until(lambda: veteran.client.count(prefix="places/"), 2)
                for name in ("veteran", "former"):
                    await agent.at(worker=name, timeout=PATIENCE).write()
                assert await select("count(DISTINCT split_part(writer, ' ', 1)) FROM quorate_writers") == "2"
            assert await select("count(DISTINCT split_part(writer, ' ', 1)) FROM quorate_writers") == "1"
            await until(lambda: select("slot FROM quorate_slots WHERE component = 'Agent'"), "@veteran")
