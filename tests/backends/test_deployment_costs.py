"""Following and moving the claims of an app costs what has changed, on ZooKeeper and on Consul."""

import collections
import random
import socket

import pytest
from kazoo.client import KazooClient

import quorate.aio
from app.support import fault_rig
from app.support.event_loop import in_event_loop
from app.support.large_apps import is_settled, large_app
from backends.servers import CONSUL
from backends.setups import PATIENCE, cluster_of, kazoo_of
from quorate import op
from quorate.app.core.records.slots import claim_key
from quorate.app.placement.claims import create_claims, delete_claims, forget_claims, replace_claims
from quorate.app.placement.watcher import TableWatcher
from quorate.backends.consul import names
from quorate.backends.consul.changes import AnswerComparer
from quorate.backends.consul.wire import Agents
from quorate.backends.history import Floor, Mirror, key_events
from quorate.backends.service import KeyRow
from quorate.backends.transactions import Transactions
from quorate.store.views import EventKind
from recipes.waiting import until

ZOOKEEPER = "zookeeper-3.8"
LIVE = ".quorate/app/shop/live/"
CLAIMS = [f"{LIVE}claims/Cart/{slot}" for slot in range(640)]


def connect(url):
    return quorate.connect(url, timeout=PATIENCE)


def next_changes(watch, count):
    events = [watch.next(PATIENCE) for _ in range(count)]
    return {event.key.decode(): event.value if event.kind is EventKind.PUT else None for event in events}


def connection_of(client):
    return next(connection for connection in client._core.backend.service._connections if connection.watchers)


@pytest.fixture(params=[ZOOKEEPER, pytest.param("zookeeper-3.9", marks=pytest.mark.slow)])
def zookeeper(request, deployments):
    return deployments.new(request.param, "plain")


@pytest.fixture
def requests(monkeypatch):
    """The reads that are sent to ZooKeeper, by their class."""
    counts, call = collections.Counter(), KazooClient._call

    def count_and_call(client, request, result):
        if (name := type(request).__name__).startswith(("Get", "List", "Exists", "MultiRead")):
            counts[name] += 1
        return call(client, request, result)

    monkeypatch.setattr(KazooClient, "_call", count_and_call)
    return counts


def test_zookeeper_reads_many_claims_with_each_request_and_lists_them_once(zookeeper, requests):
    with connect(zookeeper.url) as client:
        client.put_many(dict.fromkeys(CLAIMS, b"a"))
        requests.clear()
        assert len(client.range(prefix=LIVE)) == 640
        assert requests == {"ListNames": 1, "MultiRead": 20}
        requests.clear()
        assert client.transaction().when(*map(op.exists, CLAIMS[:16])).then(*map(op.delete, CLAIMS[:16])).commit()
        assert requests == {"MultiRead": 1}
        requests.clear()
        with client.watch(LIVE, prefix=True) as watch:
            assert requests == {"GetChildren2": 1, "MultiRead": 20}
            requests.clear()
            if_missing = client.transaction().when(*map(op.missing, CLAIMS[:16]))
            assert if_missing.then(*(op.put(key, b"b") for key in CLAIMS[:16])).commit()
            assert next_changes(watch, 16) == dict.fromkeys(CLAIMS[:16], b"b")
            assert requests.keys() == {"MultiRead"}  # their number depends on how the events arrive


@in_event_loop
async def test_process_reads_the_table_from_zookeeper_once(zookeeper, requests):
    async with quorate.aio.connect(zookeeper.url, timeout=PATIENCE) as client:
        await client.put_many(dict.fromkeys(CLAIMS[:64], b"a"))
        watcher = TableWatcher(client.namespace(".quorate/app/shop/"))
        requests.clear()
        await watcher.start()
        assert len(watcher.table.claims["Cart"]) == 64
        await client.put(CLAIMS[0], b"b")
        await fault_rig.until(lambda: watcher.table.claim("Cart", 0).worker, "b")
        await watcher.stop()
        assert requests == {"GetChildren2": 1, "MultiRead": 3}


@pytest.mark.parametrize("folder", [".quorate/app/shop/reminders/", ".quorate/app/shop/search/"])
def test_rows_that_a_new_owner_surveys_are_read_from_zookeeper_together(zookeeper, requests, folder):
    with connect(zookeeper.url) as client:
        client.put_many({f"{folder}{number}": b"1" for number in range(20)})
        requests.clear()
        assert len(client.range(prefix=folder)) == 20
        assert requests == {"ListNames": 1, "MultiRead": 1}


@pytest.mark.parametrize("folder", ["files/", ".quorate/queue/jobs/i/", ".quorate/app/shop/entries/"])
def test_values_that_may_be_large_are_read_from_zookeeper_one_by_one(zookeeper, requests, folder):
    """With multi-reads, six readers of 34 values of 450 kB stop a server that has a heap of 256 MB."""
    keys = [f"{folder}{number}" for number in range(3)]
    with connect(zookeeper.url) as client:
        client.put_many(dict.fromkeys(keys, b"a"))
        requests.clear()
        assert len(client.range(prefix=folder)) == 3
        with client.watch(folder, prefix=True) as watch:
            assert client.get(f"{folder}missing") is None
            assert (requests["GetData"], requests["MultiRead"]) == (7, 0)
            assert client.transaction().when(*map(op.exists, keys)).then(*map(op.delete, keys)).commit()
            assert next_changes(watch, 3) == dict.fromkeys(keys)


@pytest.mark.slow
def test_multi_read_fits_a_small_buffer(monkeypatch):
    monkeypatch.setenv("JAVA_TOOL_OPTIONS", "-Djute.maxbuffer=8192")
    with cluster_of(ZOOKEEPER) as cluster, connect(f"{cluster.url}/p?jute_maxbuffer=8192") as client:
        for number in range(12):
            client.put(f"{LIVE}{number:01000}", b"")
        assert len(client.range()) == 12


@pytest.mark.parametrize("other", [LIVE, ".quorate/app/", CLAIMS[0]])
def test_persistent_watch_outlasts_other_watches_its_directory_and_its_connection(zookeeper, other):
    with (
        connect(zookeeper.url) as client,
        kazoo_of(zookeeper.cluster) as kazoo,
        client.watch(f"{LIVE}claims/", prefix=True) as first,
        client.watch(other, prefix=other.endswith("/")) as second,
    ):
        for reconnects in (False, True, False):
            if reconnects:
                connection_of(client).client._connection._socket.shutdown(socket.SHUT_RDWR)
            for value in (b"new", b"changed"):
                client.put(CLAIMS[0], value)
                assert next_changes(first, 1) == next_changes(second, 1) == {CLAIMS[0]: value}
            kazoo.delete(f"/{zookeeper.prefix}/.quorate/app", recursive=True)
            assert next_changes(first, 1) == next_changes(second, 1) == {CLAIMS[0]: None}


def test_unused_persistent_watch_is_removed_from_the_server(zookeeper):
    with connect(zookeeper.url) as client, kazoo_of(zookeeper.cluster) as kazoo, client.watch(LIVE, prefix=True):
        connection, path = connection_of(client), f"/{zookeeper.prefix}/{LIVE[:-1]}"
        assert path in kazoo.command(b"wchp")
        connection.remove_watcher(*connection.watchers)
        until(lambda: path not in kazoo.command(b"wchp"))


@pytest.mark.slow
def test_server_without_persistent_watches_gets_ordinary_ones():
    settings = {"watchManagerName": "org.apache.zookeeper.server.watch.WatchManagerOptimized"}
    with (
        cluster_of(ZOOKEEPER, settings=settings) as cluster,
        connect(f"{cluster.url}/p") as client,
        client.watch(LIVE, prefix=True) as watch,
    ):
        for number, key in enumerate(2 * CLAIMS[:2]):
            client.put(key, b"%d" % number)
            assert next_changes(watch, 1) == {key: b"%d" % number}
        assert connection_of(client).client._child_watchers


def test_watch_on_consul_decodes_only_the_changed_rows(deployments, monkeypatch):
    odd = LIVE + '},{"LockIndex"]'
    with connect(deployments.new(CONSUL, "plain").url) as client:
        client.put_many(dict.fromkeys([*CLAIMS[:100], odd], bytes(2000)))
        with client.watch(LIVE, prefix=True) as watch:
            decoded, row_of = [], names.row_of
            monkeypatch.setattr(names, "row_of", lambda key, *rest: decoded.append(key) or row_of(key, *rest))
            client.transaction().then(op.delete(CLAIMS[0]), op.put(odd, b"b"), op.put(CLAIMS[100], b"c")).commit()
            assert next_changes(watch, 3) == {CLAIMS[0]: None, odd: b"b", CLAIMS[100]: b"c"}
            assert len(set(decoded)) == 3


def test_table_of_an_app_is_read_from_consul_with_one_request(deployments, monkeypatch):
    with connect(deployments.new(CONSUL, "plain").url) as client:
        client.put_many({**dict.fromkeys(CLAIMS[:200], b"a"), f"{LIVE}workers/a": bytes(300_000)})
        client.get("other")  # opens the session for reads
        paths, ask = [], Agents.ask
        monkeypatch.setattr(Agents, "ask", lambda *given: paths.append(given[2]) or ask(*given))
        assert len(client.range(prefix=LIVE)) == 201
        assert len([path for path in paths if "/live/" in path or "/txn" in path]) == 1


@pytest.mark.parametrize("existing", [0, 20, 31])
def test_claims_are_read_from_consul_together_even_if_some_are_missing(deployments, monkeypatch, existing):
    with connect(deployments.new(CONSUL, "plain").url) as client:
        client.put_many(dict.fromkeys(["other", *CLAIMS[:existing]], b"a"))
        paths, ask = [], Agents.ask
        monkeypatch.setattr(Agents, "ask", lambda *given: paths.append(given[2]) or ask(*given))
        rows = client.transaction().then(*map(op.get, CLAIMS[:31])).commit().results
        assert [row and row.value for row in rows] == [b"a"] * existing + [None] * (31 - existing)
        assert len([path for path in paths if "/live/" in path or "/txn" in path]) <= 5


def answer_with(key, index):
    return b'[{"LockIndex":0,"Key":"%b","Value":null,"CreateIndex":1,"ModifyIndex":%d}]' % (key, index)


@pytest.mark.parametrize(
    ("answer", "revision"),
    [
        pytest.param(answer_with(b"a", 4), 4, id="restored"),
        pytest.param(answer_with(b"a", 4), 9, id="restored and written again"),
        pytest.param(answer_with(b"50%", 9), 9, id="two names"),
        pytest.param(answer_with(b"a", 9).replace(b"[", b"[\n  "), 9, id="indented"),
        pytest.param(b"", 9, id="empty"),
    ],
)
def test_unusual_answers_of_consul_are_passed_on_whole(answer, revision):
    comparer = AnswerComparer(b"", b"")
    assert comparer.compare(answer_with(b"a", 5), 5) is None
    assert [row.mod_revision for row in comparer.compare(answer_with(b"a", 6), 6)] == [6]
    assert comparer.compare(answer, revision) is None


def test_change_below_the_revisions_from_before_a_restore_is_not_overlooked():
    floor = Floor()
    floor.revision = 100
    mirror = Mirror(b"", b"", key_events, 100, floor=floor)
    mirror.reset([], 5, 5)
    asked = mirror.ask(100, PATIENCE)
    mirror.changed([KeyRow(b"a", b"", 6, 6, 1)], 6)
    assert asked.wait(0).compacted


def epochs_of(worker):
    return {slot_id: owned.epoch for slot_id, owned in worker.host.owned.items()}


@pytest.mark.parametrize(("service", "count"), [(ZOOKEEPER, 16), (CONSUL, 21)])
@in_event_loop
async def test_hand_over_replaces_many_claims_with_each_transaction(deployments, monkeypatch, service, count):
    url, (app, _) = deployments.new(service, "plain").url, large_app(1, slots=256)
    replacements, commit = [], Transactions.commit

    def count_and_commit(transactions, expected, writes, *rest):
        replacements.append(sum(b"/claims/" in one.key and one.owned and one.before.exists for one in writes))
        return commit(transactions, expected, writes, *rest)

    monkeypatch.setattr("quorate.app.placement.plan.RELEASED_SHARE", 1)  # as in a large app
    monkeypatch.setattr("quorate.app.placement.membership.PLAN_SECONDS", PATIENCE)
    async with app.run(url, ttl=30) as first:
        table = first.watcher.table
        await fault_rig.until(lambda: is_settled(table, 1) and len(first.host.owned) >= 256)
        before = epochs_of(first)
        monkeypatch.setattr(Transactions, "commit", count_and_commit)
        async with app.run(url, ttl=30) as second:
            await fault_rig.until(lambda: is_settled(table, 2) and len(second.host.owned) >= 128)
            assert all(before[slot] < epoch == table.claim(*slot).epoch for slot, epoch in epochs_of(second).items())
    assert max(replacements) == count


@pytest.mark.parametrize("service", [ZOOKEEPER, CONSUL])
@in_event_loop
async def test_claim_is_replaced_only_at_its_epoch_and_then_fences_the_former_owner(deployments, service):
    async with quorate.aio.connect(deployments.new(service, "plain").url, timeout=PATIENCE) as root:
        client, slot = root.namespace(".quorate/app/shop/"), ("Cart", 0)
        old, new = await client.session(30), await client.session(30)

        async def admits(epoch):
            fence = op.create_revision(claim_key(*slot)) == epoch
            return bool(await client.transaction().when(fence).then(op.put("state", b"")).commit())

        assert await replace_claims(client, new, {slot: 1}, "new") == {}
        epoch = await create_claims(client, old, [slot], "old")
        assert await replace_claims(client, new, {slot: epoch - 1}, "new") == {}
        assert await admits(epoch)
        replaced = await replace_claims(client, new, {slot: epoch}, "new")
        assert not await admits(epoch)
        assert not await delete_claims(client, old, {slot: epoch})
        await old.close()
        assert await admits(replaced[slot])
        await new.close()
        assert not await admits(replaced[slot])


@in_event_loop
async def test_claims_move_on_consul_with_one_request(deployments, monkeypatch):
    async with quorate.aio.connect(deployments.new(CONSUL, "plain").url, timeout=PATIENCE) as root:
        client, slots = root.namespace(".quorate/app/shop/"), [("Cart", slot) for slot in range(21)]
        old, new = await client.session(30), await client.session(30)
        epoch = await create_claims(client, old, slots, "old")
        requests, ask = [], Agents.ask
        monkeypatch.setattr(Agents, "ask", lambda *given: requests.append(repr(given)) or ask(*given))
        assert len(await replace_claims(client, new, dict.fromkeys(slots, epoch), "new")) == 21
        forget_claims(client, old, slots)
        await old.close()
        assert sum("/claims/" in request for request in requests) == 1


@pytest.mark.parametrize("seed", range(5))
def test_comparison_in_pieces_finds_exactly_the_changed_rows(seed):
    choices, comparer, rows = random.Random(seed), AnswerComparer(b"", b""), {}
    for revision in range(1, 30):
        before, first = dict(rows), choices.randrange(500)
        for number in range(first, first + choices.choice([1, 5, 300]), choices.choice([1, 3])):
            rows[b"%d" % number] = revision
            if revision % 3 == 0 and len(rows) > 1:
                del rows[b"%d" % number]
        answer = b"[%b]" % b",".join(answer_with(*row)[1:-1] for row in sorted(rows.items()))
        changes = comparer.compare(answer, revision)
        if before:
            expected = {key: key in rows for key, _ in before.items() ^ rows.items()}
            assert {row.key: bool(row.version) for row in changes} == expected
