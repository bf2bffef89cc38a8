"""ZooKeeper and Consul have no pages. Still, a claim does not list the whole backlog."""

import asyncio
import contextlib
import socket

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_task_stores import NOW, claim_rows, completed, ids, new_row
from backends.servers import CONSUL
from backends.setups import PATIENCE
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.backends.zookeeper import listings

WAITING = b"task-waiting/"
ZOOKEEPER = "zookeeper-3.8"
on_zookeepers = pytest.mark.parametrize("service", [ZOOKEEPER, pytest.param("zookeeper-3.9", marks=pytest.mark.slow)])


@pytest.fixture(autouse=True)
def _patient_connections(monkeypatch):
    monkeypatch.setattr("quorate.backends.zookeeper.connection.SILENCE_SECONDS", PATIENCE)


class Tap:
    """A proxy that keeps all that a server sends."""

    def __init__(self, deployment):
        self.received = bytearray()
        self._deployment, self._address = deployment, deployment.cluster.members[0].address

    @contextlib.asynccontextmanager
    async def serve(self):
        with contextlib.closing(await asyncio.start_server(self._pass_on, "127.0.0.1", 0)) as server:
            yield self._deployment.url.replace(self._address, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")

    async def _pass_on(self, from_client, to_client):
        with contextlib.closing(to_client), contextlib.suppress(asyncio.CancelledError):
            from_server, to_server = await asyncio.open_connection(*self._address.split(":"))
            await asyncio.gather(copy(from_client, to_server, bytearray()), copy(from_server, to_client, self.received))

    def mentions(self, name):
        """Return how often the server has sent the name of a row."""
        return self.received.count(name.rpartition(b"/")[2])


async def copy(reader, writer, record):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(1 << 16):
            record += data
            writer.write(data)


@contextlib.asynccontextmanager
async def two_clients(deployment):
    """Yield a client that writes rows, one that reads them, and the tap of the latter."""
    tap = Tap(deployment)
    async with (
        tap.serve() as url,
        quorate.aio.connect(deployment.url, timeout=PATIENCE) as writer,
        quorate.aio.connect(url, timeout=PATIENCE) as reader,
    ):
        yield writer.namespace(".quorate/app/shop/"), reader.namespace(".quorate/app/shop/"), tap


async def store(client, count, lane=b"second"):
    """Store keys in the folder of waiting rows, and return their names."""
    names = [b"%b%b/0665%010xcafe" % (WAITING, lane, number) for number in range(count)]
    await client.put_many(dict.fromkeys(names, b"row"))
    return names


@pytest.mark.parametrize("service", [ZOOKEEPER, CONSUL])
@in_event_loop
async def test_claims_list_a_backlog_at_most_once_and_still_find_an_earlier_row(deployments, service):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        enqueuer, worker = KeyTaskStore(writer), KeyTaskStore(reader)
        await enqueuer.insert([new_row(f"row-{number:03}", enqueued=NOW + number / 100) for number in range(150)])
        assert ids(await claim_rows(worker, 2)) == ["row-000", "row-001"]
        await enqueuer.insert([new_row("earlier", due=NOW - 9)])
        assert ids(await claim_rows(worker, 2)) == ["earlier", "row-002"]
        assert ids(await claim_rows(enqueuer, 1)) == ["row-003"]
        assert ids(await claim_rows(worker, 1)) == ["row-004"]
        assert tap.mentions(b"row-149") <= 1
        await enqueuer.close()
        await worker.close()


@in_event_loop
async def test_count_on_consul_does_not_list_completed_rows(deployments):
    async with two_clients(deployments.new(CONSUL, "plain")) as (writer, reader, tap):
        enqueuer = KeyTaskStore(writer)
        await enqueuer.insert([new_row("open"), completed(new_row("history"))])
        await enqueuer.close()
        assert (await KeyTaskStore(reader).count(NOW))["work"].by_state == {"waiting": 1}
        assert not tap.mentions(b"history")


@on_zookeepers
@pytest.mark.parametrize("also", ["nothing", "an unread row is deleted", "a row is added"])
@in_event_loop
async def test_rows_that_were_claimed_around_a_lost_connection_cost_no_listing(deployments, service, also):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, 100)
        await reader.range(prefix=WAITING, limit=10)
        [connection] = reader._core.backend.service._connections
        connection.client._connection._socket.shutdown(socket.SHUT_RDWR)
        await reader.get("absent")
        for position in [0, 50] if also == "an unread row is deleted" else [0, 3]:
            await writer.delete(names.pop(position))
        if also == "a row is added":
            names[:0] = await store(writer, 1, lane=b"first")
        assert await reader.count(prefix=WAITING) == len(names)
        await writer.delete(names.pop(70))
        assert [row.key for row in await reader.range(prefix=WAITING)] == names
        assert tap.mentions(names[-1]) == (1 if also == "nothing" else 2)


@on_zookeepers
@in_event_loop
async def test_session_is_renewed_and_misses_no_change_while_a_listing_is_decoded(deployments, service, monkeypatch):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names, deadlines = await store(writer, 90), []
        decode, loop = listings.CachedListing._keys_of, asyncio.get_running_loop()

        def delete_a_row_and_decode(kept, part):
            if len(part) > 1:
                deadlines.append(kept._connection.deadline)
                asyncio.run_coroutine_threadsafe(writer.delete(names.pop(0)), loop).result(PATIENCE)
            return decode(kept, part)

        monkeypatch.setattr(listings, "DECODED_NAMES_MAX", 30)
        monkeypatch.setattr(listings.CachedListing, "_keys_of", delete_a_row_and_decode)
        await reader.count(prefix=WAITING)
        assert deadlines[0] < deadlines[1] < deadlines[2]
        assert (await reader.count(prefix=WAITING), tap.mentions(names[-1])) == (87, 1)


@on_zookeepers
@pytest.mark.parametrize("event", ["lost connection", "idleness", "drain"])
@in_event_loop
async def test_zookeepers_listing_misses_no_change_after_its_watch_ends(deployments, service, event, monkeypatch):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, 100)
        assert await reader.count(prefix=WAITING) == 100
        [connection] = reader._core.backend.service._connections
        with monkeypatch.context() as patch:
            if event == "lost connection":
                connection.client._connection._socket.shutdown(socket.SHUT_RDWR)
            elif event == "idleness":
                patch.setattr(listings, "IDLE_SECONDS", 0.0)
                await writer.delete(names[0])
                await until(lambda: len(connection.watchers), 0)
            else:
                await writer.delete_range(prefix=WAITING)
                assert (await reader.count(prefix=WAITING), connection.watchers) == (0, set())
                await store(writer, 100)
        for number in range(3):
            await writer.delete(names[number])
            assert [row.key for row in await reader.range(prefix=WAITING, limit=1)] == [names[number + 1]]
            assert not number or not tap.mentions(names[-1])
            tap.received.clear()
