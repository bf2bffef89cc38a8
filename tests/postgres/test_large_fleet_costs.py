"""The commits, notifications and reads that would grow with the square of the number of workers."""

import asyncio
from unittest.mock import Mock

import asyncpg
import pytest

import polling
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from postgres.ledger import PATIENCE, make_app
from postgres.setups import connect
from quorate import aio
from quorate.app.core.records.slots import CLAIMS
from quorate.app.placement.copies import ClusterStamps
from quorate.app.placement.table import LIVE, STAMPS, WORKERS
from quorate.app.stores.binding import postgres_of
from quorate.app.transport.stamps import BLANK_STAMP
from quorate.backends.postgres import claim_pace
from quorate.backends.postgres.watch import Watcher

APP = ".quorate/app/ledger/"
HOUR = 3600.0


@pytest.mark.parametrize(("workers", "expected"), [(4, 1000), (12, 1000), (24, 80), (100, 24), (1000, 24)])
def test_reads_of_a_thousand_claims_in_ten_seconds(workers, expected):
    pace, reads = claim_pace.ClaimPace(), []
    for now in (number / 100 for number in range(1000)):
        if not reads or reads[-1] <= now:
            reads.append(now + pace.reserve_read(now, 2 * workers))
    assert len(reads) == pytest.approx(expected, rel=0.1)
    assert reads[-1] <= 10 + claim_pace.PAUSE_SECONDS_MAX
    assert pace.reserve_read(15.0, 2 * workers) == 0.0


def test_claims_share_a_read_unless_they_are_own_or_follow_the_end_of_a_session(postgres, monkeypatch):
    monkeypatch.setattr(Watcher, "catch_up", lambda self: None)
    monkeypatch.setattr(claim_pace, "UNPACED_SESSIONS", -1)
    monkeypatch.setattr(claim_pace, "PROMPT_READS", 0)
    for name in "PAUSE_SECONDS_PER_SESSION", "PAUSE_SECONDS_MAX", "FAILOVER_SECONDS":
        monkeypatch.setattr(claim_pace, name, HOUR)

    def wait_for_revision(revision):
        while watch.next(PATIENCE).revision < revision:
            pass

    url = postgres.limited_url()
    with connect(url) as client, connect(url) as writer, client.watch(APP + LIVE, prefix=True) as watch:
        watcher = postgres_of(client)._watcher
        polling.until(lambda: writer.put(APP + LIVE, b"") and watch.next(PATIENCE) and watcher._is_notified)
        watcher._read_changes = reads = Mock(wraps=watcher._read_changes)
        with writer.session(30) as session:
            for slot in range(30):
                writer.put(f"{APP}{CLAIMS}Item/{slot}", b"w", session=session)
            wait_for_revision(writer.put(f"{APP}{WORKERS}w", b"", session=session))
            assert 1 <= reads.call_count <= 3, "the wait for the listener may have left two reads"
            wait_for_revision(client.put(f"{APP}{CLAIMS}Item/30", b"own"))
        for slot in range(3):
            wait_for_revision(writer.put(f"{APP}{CLAIMS}Item/{slot}", b"successor"))


@in_event_loop
async def test_stamp_notifies_nobody(postgres):
    payloads = asyncio.Queue()
    async with aio.connect(postgres.store_url(), timeout=PATIENCE) as client:
        await client.put("first", b"")
        service = postgres_of(client)
        listener = await asyncpg.connect(service.database.dsns[0])
        try:
            await listener.add_listener(service._channel.head.channel, lambda *args: payloads.put_nowait(args[-1]))
            await client.put(f"{APP}{STAMPS}w", b"")
            await client.put("last", b"")
            while not (payload := await payloads.get()).endswith(b"last".hex()):
                assert STAMPS.encode().hex() not in payload
        finally:
            await listener.close()


@in_event_loop
async def test_worker_that_was_seen_to_join_needs_no_stamp(postgres, patient_handshakes):
    (caller, account), url = make_app(), postgres.store_url()
    async with caller.connect(url) as running:
        await until(lambda: postgres_of(running.client)._supervisor._first_poll is not None)
        async with make_app()[0].run(url, name="w", ttl=30) as worker:
            await account("anna").deposit(1)
            assert (await running.client.get(STAMPS + "w")).value == BLANK_STAMP
            stamps = ClusterStamps(running.client, running.watcher.table)
            assert stamps.has_seen_write("w", worker.caller._peers.tunnel.stamp_id)
            assert not stamps.has_seen_write("w", b"another process at its address")


def test_sessions_that_a_copy_could_contain_do_not_count_as_opened(postgres):
    url = postgres.limited_url()
    with connect(url) as writer, writer.session(30) as older:
        with writer.session(30) as session:
            ended = session.id, writer.put("ended", b"", session=session)
        with connect(url) as client:
            client.get("ended")
            service = postgres_of(client)
            polling.until(lambda: service._supervisor._first_poll is not None)
            assert not service.was_opened(*ended)
            assert not service.was_opened(older.id, writer.put("older", b"", session=older))
            with writer.session(30) as newer:
                assert service.was_opened(newer.id, writer.put("newer", b"", session=newer))
