"""ZooKeeper and Consul have no pages. Still, the cost of an enqueued task does not grow with the number that wait."""

import asyncio
import contextlib
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import quorate.aio
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.tasks.test_queues import Shop
from backends.servers import CONSUL
from backends.setups import PATIENCE, POSTGRES, ask
from quorate.api.core import Core
from quorate.app.admin import arrivals
from quorate.app.admin.incoming import dump_incoming
from quorate.app.placement.table import HAS_INCOMING, Table
from quorate.app.tasks.intake import listing
from quorate.app.tasks.intake.enqueuing import store_with_client
from quorate.app.tasks.intake.lookups import count_enqueued, has_enqueued_rows
from quorate.app.tasks.intake.pending import EarlierRows
from quorate.app.tasks.intake.rows import INCOMING, folder_of, lane_for
from quorate.app.tasks.intake.turns import FairRowReader
from quorate.backends.zookeeper import listings

ZOOKEEPER = "zookeeper-3.8"
on_both = pytest.mark.parametrize("service", [ZOOKEEPER, CONSUL])
on_zookeepers = pytest.mark.parametrize("service", [ZOOKEEPER, pytest.param("zookeeper-3.9", marks=pytest.mark.slow)])


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    """A hundred rows are many, and a listing does not expire, however slow the machine is."""
    monkeypatch.setattr(listing, "SMALL_LISTING_MAX", 50)
    monkeypatch.setattr(listing, "NAMES_PER_REQUEST", 10)
    monkeypatch.setattr(listing, "SECONDS_PER_NAME", PATIENCE)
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


class AllRows:
    """The filter of a relay that can start each row."""

    def may_start(self, task):
        return True

    def is_blocked(self, row):
        return False

    def has_many_failures(self, task):
        return False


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


async def store(client, lanes, count):
    """Store rows in some lanes, and return their names."""
    await client.put(HAS_INCOMING, b"")
    names = [b"%b0665%010xcafe" % (lanes[number % len(lanes)], number) for number in range(count)]
    await store_with_client(client, [(name, b"row") for name in names], None)
    return names


async def counts_of(client):
    return {task: pile.count for task, pile in (await count_enqueued(client, 0.0)).items()}


LANES = {
    "one lane": [lane_for("mail", 0, "")],
    "groups": [lane_for("mail", 0, group) for group in "abc"],
    "names of 0.6": [folder_of("mail")],
}


@on_both
@pytest.mark.parametrize("lanes", LANES)
@in_event_loop
async def test_turns_and_counts_list_a_backlog_once_and_still_find_new_rows(deployments, service, lanes, monkeypatch):
    monkeypatch.setattr("quorate.app.tasks.intake.turns.PAGE_ROWS", 16)
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names, turns = await store(writer, LANES[lanes], 150), FairRowReader(reader, AllRows())
        assert await counts_of(reader) == {"mail": 150}
        for lane in lane_for("mail", 5, ""), lane_for("mail", 0, "small"), lane_for("other", 0, ""):
            [new] = await store(writer, [lane], 1)
            assert new in [row.key for _ in range(3) for row in (await turns.read_next(())).rows]
            assert sum((await counts_of(reader)).values()) == 151
            await writer.delete(new)
        await writer.delete(names[0])
        rows = [row.key for _ in range(3) for row in (await turns.read_next(())).rows]
        assert (names[0] in rows, names[1] in rows) == (False, True)
        assert await counts_of(reader) == {"mail": 149}
        assert tap.mentions(names[-1]) == 1


@on_both
@in_event_loop
async def test_export_lists_a_backlog_once(deployments, service):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, [*LANES["groups"], lane_for("café 50%", 0, "")], 150)
        assert [INCOMING + row.key async for page in dump_incoming(reader) for row in page] == sorted(names)
        assert tap.mentions(max(names)) <= 2  # Consul also sends it with its value


@on_both
@in_event_loop
async def test_wait_for_an_id_lists_a_backlog_once(deployments, service):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, LANES["one lane"], 100)
        has_rows, revision = await listing.peek_rows(reader, folder_of("mail"))
        earlier = EarlierRows(reader, "mail", revision)
        for name in names[:3]:
            await writer.delete(name)
            assert not await earlier.are_gone()
        assert (has_rows, tap.mentions(names[-1])) == (True, 1)
        await writer.delete_range(prefix=INCOMING)
        assert await earlier.are_gone()
        assert not (await listing.peek_rows(reader, folder_of("mail")))[0]


@on_both
@in_event_loop
async def test_later_waits_for_ids_do_not_list_the_backlog_again(deployments, service):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, LANES["groups"], 99)
        for name in names[:3]:
            tap.received.clear()
            _, revision = await listing.peek_rows(reader, folder_of("mail"))
            assert not await EarlierRows(reader, "mail", revision).are_gone()
            await writer.delete(name)
        assert not tap.mentions(names[-1])
        assert not (await listing.peek_rows(reader, folder_of("mai")))[0]
        await writer.delete_range(prefix=INCOMING)
        await store_with_client(writer, [(name, b"later") for name in names], None)
        assert await EarlierRows(reader, "mail", revision).are_gone()


@on_both
@in_event_loop
async def test_bulk_cancel_does_not_list_the_backlog_at_each_poll(deployments, service, monkeypatch):
    # On Consul, a count that has not been renewed yet is no sign of a stall.
    monkeypatch.setattr(arrivals, "STALL_SECONDS", 0.0 if service == CONSUL else PATIENCE)
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names, polls = await store(writer, LANES["groups"], 99), []
        await store(writer, [lane_for("other", 0, "")], 1)
        admin = SimpleNamespace(name="shop", client=reader, table=Table())
        runs = SimpleNamespace(admin=admin, relays=[], has_no_owners=lambda task: True)
        waiting = asyncio.create_task(
            arrivals.wait_for_arrivals(runs, ["mail"], lambda left: polls.append((left, tap.mentions(max(names)))))
        )
        await until(lambda: len(polls) >= 3 or waiting.done())
        await writer.delete_range(prefix=folder_of("mail"))
        await waiting
        assert polls[:3] == [(99, 2 if service == CONSUL else 1)] * 3


@on_zookeepers
@pytest.mark.parametrize("also", ["nothing", "an unread row is deleted", "a row is added"])
@in_event_loop
async def test_rows_that_were_relayed_around_a_lost_connection_cost_no_listing(deployments, service, also):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, LANES["one lane"], 100)
        await reader.range(prefix=INCOMING, limit=10)
        [connection] = reader._core.backend.service._connections
        connection.client._connection._socket.shutdown(socket.SHUT_RDWR)
        await reader.get(HAS_INCOMING)
        for position in [0, 50] if also == "an unread row is deleted" else [0, 3]:
            await writer.delete(names.pop(position))
        if also == "a row is added":
            names[:0] = await store(writer, [lane_for("mail", 5, "")], 1)
        assert await reader.count(prefix=INCOMING) == len(names)
        await writer.delete(names.pop(70))
        assert [row.key for row in await reader.range(prefix=INCOMING)] == names
        assert tap.mentions(names[-1]) == (1 if also == "nothing" else 2)


@on_zookeepers
@in_event_loop
async def test_session_is_renewed_and_misses_no_change_while_a_listing_is_decoded(deployments, service, monkeypatch):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names, deadlines = await store(writer, LANES["one lane"], 90), []
        decode, loop = listings.CachedListing._keys_of, asyncio.get_running_loop()

        def delete_a_row_and_decode(kept, part):
            if len(part) > 1:
                deadlines.append(kept._connection.deadline)
                asyncio.run_coroutine_threadsafe(writer.delete(names.pop(0)), loop).result(PATIENCE)
            return decode(kept, part)

        monkeypatch.setattr(listings, "DECODED_NAMES_MAX", 30)
        monkeypatch.setattr(listings.CachedListing, "_keys_of", delete_a_row_and_decode)
        await reader.count(prefix=INCOMING)
        assert deadlines[0] < deadlines[1] < deadlines[2]
        assert (await reader.count(prefix=INCOMING), tap.mentions(names[-1])) == (87, 1)


@in_event_loop
async def test_owner_checks_many_rows_at_once(plain_url):
    async with quorate.aio.connect(plain_url, timeout=PATIENCE) as client:
        names = await store(client, LANES["groups"], 70)
        for name in (deleted := names[::23]):
            await client.delete(name)
        rows = [("mail", name.removeprefix(folder_of("mail"))) for name in names]
        assert await has_enqueued_rows(client, rows) == [name not in deleted for name in names]


@in_event_loop
async def test_row_that_consul_hides_from_a_token_does_not_count_as_gone(deployments):
    deployment = deployments.new(CONSUL, "prefix-user")
    cluster, prefix = deployment.cluster, deployment.prefix
    rules = f'key_prefix "{prefix}/" {{ policy = "read" }}\nkey_prefix "{prefix}/incoming/" {{ policy = "deny" }}'
    policy = ask(cluster, "/v1/acl/policy", {"Name": f"{prefix}-no-rows", "Rules": rules})
    token = ask(cluster, "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    async with (
        quorate.aio.connect(deployment.url, timeout=PATIENCE) as writer,
        quorate.aio.connect(f"consul://:{token}@{cluster.members[0].address}/{prefix}", timeout=PATIENCE) as reader,
    ):
        [name] = await store(writer, LANES["one lane"], 1)
        with pytest.raises(quorate.AccessDenied, match="may not read"):
            await has_enqueued_rows(reader, [("mail", name.removeprefix(folder_of("mail")))])


@in_event_loop
async def test_consuls_listing_expires_only_if_rows_have_changed(deployments, monkeypatch):
    monkeypatch.setattr(listing, "SECONDS_PER_NAME", 0.0)
    async with two_clients(deployments.new(CONSUL, "plain")) as (writer, reader, tap):
        names = await store(writer, LANES["one lane"], 60)
        assert await counts_of(reader) == await counts_of(reader) == {"mail": 60}
        assert tap.mentions(names[-1]) == 1
        await store(writer, LANES["one lane"], 61)
        assert await counts_of(reader) == {"mail": 61}


@on_zookeepers
@pytest.mark.parametrize("event", ["lost connection", "idleness", "drain"])
@in_event_loop
async def test_zookeepers_listing_misses_no_change_after_its_watch_ends(deployments, service, event, monkeypatch):
    async with two_clients(deployments.new(service, "plain")) as (writer, reader, tap):
        names = await store(writer, LANES["one lane"], 100)
        assert await reader.count(prefix=INCOMING) == 100
        [connection] = reader._core.backend.service._connections
        with monkeypatch.context() as patch:
            if event == "lost connection":
                connection.client._connection._socket.shutdown(socket.SHUT_RDWR)
            elif event == "idleness":
                patch.setattr(listings, "IDLE_SECONDS", 0.0)
                await writer.delete(names[0])
                await until(lambda: len(connection.watchers), 0)
            else:
                await writer.delete_range(prefix=INCOMING)
                assert (await reader.count(prefix=INCOMING), connection.watchers) == (0, set())
                await store(writer, LANES["one lane"], 100)
        for number in range(3):
            await writer.delete(names[number])
            assert [row.key for row in await reader.range(prefix=INCOMING, limit=1)] == [names[number + 1]]
            assert not number or not tap.mentions(names[-1])
            tap.received.clear()


@on_both
@in_event_loop
async def test_backlog_drains_into_postgresql_beside_rows_that_nobody_can_start(deployments, service):
    deployment, shop = deployments.new(service, "plain"), Shop(concurrency=16)
    database = deployments.new(POSTGRES, "plain").url.partition("&namespace=")[0]
    names = [f"{group}{number}" for group in "abc" for number in range(30)]
    async with shop.app.connect(deployment.url) as caller, (tap := Tap(deployment)).serve() as url:
        for group in "abc":
            await shop.work.at(group=group, timeout=PATIENCE).aenqueue_many((one,) for one in names if group in one)
        unknown = await store(caller.client, [lane_for("unknown", 0, "")], 300)
        async with shop.app.run(f"{url}?timeout={PATIENCE}", store=database, ttl=30):
            await until(lambda: len(shop.begun) >= len(names))
            await shop.work.at(timeout=PATIENCE).aenqueue("late")
            await until(lambda: sorted(shop.begun), sorted([*names, "late"]))
    assert tap.mentions(unknown[-1]) == 1


@on_both
@in_event_loop
async def test_relay_watches_only_while_there_are_few_rows(deployments, service):
    shop = Shop()
    async with shop.app.run(f"{deployments.new(service, 'plain').url}?timeout={PATIENCE}", ttl=30) as worker:
        mirrors = worker.client._core.backend._watches._mirrors

        def is_watching():
            return any(one.start.endswith(INCOMING) and not mirrors[one][0].has_ended for one in list(mirrors))

        await shop.work.aenqueue("first")
        await until(is_watching)
        await store(worker.client, [lane_for("unknown", 0, "")], 20)
        await until(lambda: not is_watching())
        await worker.client.delete_range(prefix=folder_of("unknown"))
        await until(is_watching)
        await shop.work.aenqueue("second")
        await until(lambda: shop.begun, ["first", "second"])


@pytest.mark.parametrize("service", ["postgres", "etcd-3.5", ZOOKEEPER, CONSUL])
@in_event_loop
async def test_watch_of_the_relay_keeps_only_the_arguments_of_a_few_tasks(deployments, service, monkeypatch):
    monkeypatch.setattr("quorate.app.tasks.intake.relay.WATCHED_BYTES_MAX", 10_000)
    shop = Shop()
    async with shop.app.run(deployments.new(service, "plain").url, ttl=30) as worker:
        for count in range(1, 9):
            await shop.work.at(timeout=PATIENCE).aenqueue("x" * 5000)
            await until(lambda: len(shop.begun), count)
        mirrors = worker.client._core.backend._watches._mirrors

        def find_live():
            watches = list(mirrors.items())
            return [mirror for one, (mirror, _) in watches if one.start.endswith(INCOMING) and not mirror.has_ended]

        await until(lambda: bool(find_live()))
        assert len(find_live()[0]._events) <= 4


@in_event_loop
async def test_relay_deletes_a_page_although_consul_commits_only_a_part_within_a_timeout(deployments, monkeypatch):
    shop, transact, queued = Shop(), Core.transact, []

    def time_out_behind_four_others(core, conditions, operations, *rest, **named):
        if not any(folder_of("unknown") in operation for operation in operations):
            return (yield from transact(core, conditions, operations, *rest, **named))
        if len(queued) == 4:
            raise quorate.RequestTimeout("the service did not answer in time")
        queued.append(operations)
        try:
            return (yield from transact(core, conditions, operations, *rest, **named))
        finally:
            queued.pop()

    async with shop.app.run(f"{deployments.new(CONSUL, 'plain').url}?timeout={PATIENCE}", ttl=30) as worker:
        names = await store(worker.client, [lane_for("unknown", 0, "")], 100)
        monkeypatch.setattr(Core, "transact", time_out_behind_four_others)
        worker.incoming.started_rows.extend(names)
        await until(lambda: worker.client.count(prefix=INCOMING), 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "row"), [("state", "while 20 wait"), ("history", "20 have ended"), ("drain", "ran once")]
)
def test_benchmark_of_traffic_runs(deployments, part, row):
    arguments = ["size", f"--traffic={part}", "--backlog=20", f"--on={deployments.new(CONSUL, 'plain').url}"]
    assert row in subprocess.check_output(
        [sys.executable, "-m", "bench", *arguments], cwd=Path(__file__).parents[2], text=True
    )
