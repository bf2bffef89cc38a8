"""Keys that expire, as clients of real nodes see them. test_earlier_release.py has clusters with older members."""

import asyncio
import contextlib
import functools
import math
import time

import pytest

import quorate
import quorate.aio
from cli.running import PATIENCE, invoke
from node.clusters import Cluster, free_sockets, until
from node.fake_member import FakeMember
from quorate import op
from quorate.errors import Unsupported
from quorate.store.views import EventKind


def connect(node):
    return quorate.connect(f"quorate://{node.address}?follow=false", timeout=PATIENCE)


def upgraded():
    """Return a cluster that has the store version of one that an earlier release has begun."""
    return Cluster(begins_at_clock=False)


def versions(cluster):
    return {node.status()["store"]["version"] for node in cluster.running}


def expiry_of(client, key):
    return client._runner.run(client._core.expiries([key], False, None))[key]


def followers(cluster):
    leader = cluster.leader()
    return [node for node in cluster.running if node is not leader]


@pytest.fixture
def client():
    with quorate.local() as client:
        yield client


WRITES = {
    "increment": lambda client, **options: client.increment("k", **options),
    "put": lambda client, **options: client.put("k", b"1", **options),
    "compare_and_set": lambda client, **options: client.compare_and_set("k", b"1", 0, **options),
    "transaction": lambda client, **options: client.transaction().then(op.put("k", b"1", **options)).commit(),
}


@pytest.mark.parametrize("write", WRITES)
def test_key_expires_no_earlier_than_its_ttl(client, write):
    assert client.capabilities.key_ttl
    with client.watch("k") as watch:
        sent_at = time.monotonic()
        assert WRITES[write](client, ttl=0.1)
        events = [watch.next(PATIENCE) for _ in range(2)]
    assert time.monotonic() - sent_at >= 0.1
    assert [(event.kind, event.value) for event in events] == [(EventKind.PUT, b"1"), (EventKind.EXPIRE, b"1")]
    assert client.get("k") is None


@pytest.mark.parametrize("write", WRITES)
def test_key_of_an_asyncio_client_expires(write):
    async def kinds():
        async with quorate.aio.local() as client, client.watch("k") as watch:
            assert await WRITES[write](client, ttl=1e-6)
            return [(await watch.next(PATIENCE)).kind for _ in range(2)]

    assert asyncio.run(kinds()) == [EventKind.PUT, EventKind.EXPIRE]


def test_each_write_replaces_the_ttl(client):
    for key, first, second in (("longer", 0.2, 10**9), ("removed", 0.2, None), ("shorter", 3600, 0.3)):
        client.put(key, b"", ttl=first)
        client.put(key, b"", ttl=second)
    until(lambda: client.get("shorter") is None)
    assert [row.key for row in client.range()] == [b"longer", b"removed"]


def test_counter_expires_however_often_it_is_incremented(client):
    counter = client.counter("hits")
    for increment in (lambda ttl: client.submit(op.increment("k", ttl=ttl)).result(), counter.increment):
        sent_at = time.monotonic()
        assert increment(ttl=0.2) == 1
        until(lambda increment=increment: increment(ttl=3600) == 1)
        assert time.monotonic() - sent_at >= 0.2
        assert increment(ttl=0.001) == 2
        with pytest.raises(quorate.InvalidArgument, match="invalid ttl"):
            increment(ttl=0)
    with client.session() as session, pytest.raises(quorate.InvalidArgument, match="cannot belong to a session"):
        client.submit(op.increment("k", ttl=1), session=session).result()


def test_invalid_ttl_is_refused_before_it_is_sent(client):
    for write in WRITES.values():
        for ttl in (0, -1, math.inf, math.nan, 10**9 + 1, True, "5"):
            with pytest.raises(quorate.InvalidArgument, match="invalid ttl"):
                write(client, ttl=ttl)
    with client.session() as session:
        for name, write in WRITES.items():
            with pytest.raises(quorate.InvalidArgument, match="cannot belong to a session"):
                write(client, ttl=1, **({"owned": True} if name == "transaction" else {"session": session}))


def test_full_store_accepts_renewals_and_gets_room_by_expiry(client):
    client.set_limits(keys=1)
    client.put("a", b"", ttl=3600)
    with pytest.raises(quorate.LimitExceeded):
        client.put("b", b"", ttl=3600)
    client.put("a", b"", ttl=0.01)
    until(lambda: client.count() == 0)
    client.put("b", b"", ttl=3600)


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_first_use_raises_the_version_and_keeps_the_order_of_writes(through):
    with upgraded() as cluster, connect(cluster.leader() if through == "leader" else followers(cluster)[0]) as client:
        client.put("plain", b"")
        assert versions(cluster) == {4}
        futures = [client.submit(op.put("k", b"", ttl=None if i % 2 else 3600)) for i in range(20)]
        revisions = [future.result() for future in futures]
        assert revisions == sorted(revisions)
        assert client.get("k").version == 20
        until(lambda: versions(cluster) == {5})
        futures = [client.submit(op.increment("n", ttl=3600) if i % 2 else op.increment("m")) for i in range(20)]
        assert [future.result() for future in futures] == [1 + i // 2 for i in range(20)]
        until(lambda: versions(cluster) == {6})
        futures = [client.submit(op.increment("new", ttl=None if i else 3600)) for i in range(20)]
        assert [future.result() for future in futures] == list(range(1, 21))
        until(lambda: versions(cluster) == {7})
        assert expiry_of(client, b"new").ttl == 3600


REFUNDS = {
    "increment": lambda client: client.increment("k", -1),
    "transaction": lambda client: client.transaction().then(op.increment("k", -1)).commit(),
    "submit": lambda client: client.submit(op.increment("k", -1)).result(),
}


@pytest.mark.parametrize("refund", REFUNDS)
@pytest.mark.parametrize("write", WRITES)
def test_increment_keeps_the_deadline(client, write, refund):
    WRITES[write](client, ttl=3600)
    REFUNDS[refund](client)
    assert client.get("k").value == b"0"
    assert expiry_of(client, b"k").ttl == 3600


@pytest.mark.parametrize("refund", REFUNDS)
def test_increment_begins_a_window_after_a_late_refund(client, refund):
    client.increment("k", ttl=0.001)
    until(lambda: client.get("k") is None)
    REFUNDS[refund](client)
    assert client.increment("k", ttl=3600) == 0
    assert expiry_of(client, b"k").ttl == 3600
    client.put("k", b"0")
    client.increment("k", ttl=0.001)
    until(lambda: client.get("k") is None)


def test_increment_keeps_the_deadline_of_a_write_that_is_still_in_flight(client):
    client.increment("other", ttl=3600)
    futures = [client.submit(op.increment("k", ttl=3600)), client.submit(op.increment("k", -1))]
    assert [future.result() for future in futures] == [1, 0]
    assert expiry_of(client, b"k").ttl == 3600


def test_increment_keeps_a_deadline_that_was_set_through_another_node():
    with upgraded() as cluster, connect(cluster.leader()) as first, connect(followers(cluster)[0]) as second:
        first.increment("k", ttl=3600)
        assert second.get("k").value == b"1"
        assert second.increment("k", -1) == 0
        assert expiry_of(first, b"k").ttl == 3600


def test_first_ttl_needs_no_answer_of_a_member_that_is_down():
    with upgraded() as cluster:
        down, follower = followers(cluster)
        down.stop()
        with connect(follower) as client:
            client.put("k", b"", ttl=60)
            assert client.increment("counter", ttl=60) == 1
        assert cluster.leader().status()["store"]["version"] == 6


def test_first_use_of_version_7_is_refused_while_a_member_is_down():
    """It may come back with an earlier release."""
    with upgraded() as cluster:
        down, follower = followers(cluster)
        down.stop()
        for node in (follower, cluster.leader()):
            with connect(node) as client:
                client.put("counter", b"1", ttl=60)
                futures = [client.submit(op.increment("counter")) for _ in range(20)]
                client.put("plain", b"")
                for future in futures:
                    with pytest.raises(Unsupported, match=f"member {down.name} does not answer"):
                        future.result()
                assert client.get("counter").value == b"1"
        assert versions(cluster) == {5}


@pytest.mark.parametrize("through", ["leader", "follower"])
def test_first_use_waits_for_a_member_that_has_just_started(through):
    """The member says hello and nothing else, again and again, as if it crashed after each start."""
    with upgraded() as cluster, contextlib.ExitStack() as stack:
        down, follower = followers(cluster)
        down.stop()
        client = stack.enter_context(connect(follower if through == "follower" else cluster.leader()))
        client.put("counter", b"1", ttl=60)
        with pytest.raises(Unsupported):
            client.increment("counter")
        fakes = [stack.enter_context(FakeMember(node, down.id, *free_sockets(1))) for node in cluster.running]

        def is_greeted_by(fake):
            fake.birth += 1
            with contextlib.suppress(ConnectionError), fake.connect() as connection:  # a node gives up a slow hello
                return connection.recv(1)
            return False

        def say_hello():
            for fake in fakes:
                until(functools.partial(is_greeted_by, fake))

        started_at = time.monotonic()
        say_hello()
        future = client.submit(op.increment("counter"))
        until(lambda: say_hello() or future.done)
        with pytest.raises(Unsupported, match=f"member {down.name} does not answer"):
            future.result()
        assert time.monotonic() - started_at > 1


def test_keys_outlive_their_client_and_expire_under_the_next_leader():
    with Cluster() as cluster:
        with connect(cluster.leader()) as client:
            client.put("long", b"", ttl=3600)
            for batch in range(80):
                sent_at = time.monotonic()
                client.transaction().then(*(op.put(f"{batch}/{i}", b"", ttl=1.5) for i in range(100))).commit()
        cluster.leader().stop()
        until(lambda: all(node.reader.count() == 1 for node in cluster.running))
        assert time.monotonic() - sent_at >= 1.5
        assert cluster.leader().reader.get("long")


def test_keys_expire_while_leadership_moves_back_and_forth():
    with Cluster() as cluster, connect(cluster.leader()) as client:
        for round in range(4):
            for future in [client.submit(op.put(f"{round}/{i}", b"", ttl=i / 1000)) for i in range(1, 200)]:
                future.result()
            client.transfer_leadership(timeout=PATIENCE)
        until(lambda: client.count() == 0)


def test_backups_and_recovery_keep_the_ttl(tmp_path):
    def run(*arguments):
        result = invoke(*arguments, cwd=tmp_path, QUORATE_URL=url)
        assert result.exit_code == 0, result.output

    with Cluster(1, tmp_path) as cluster:
        url = f"quorate://{cluster.leader().address}"
        run("put", "long", "v", "--ttl=90d")
        run("put", "short/1", "v", "--ttl=1")
        run("put", "short/2", "v", "--ttl=1", "--if-revision=0")
        run("snapshot", "save", "online")
    run("snapshot", "save", "a", "offline")
    for backup in ("online", "offline"):
        run("snapshot", "restore", backup, f"from-{backup}", "--name=a")
    run("recover", "a", "--force-new-cluster", "--yes")
    for folder in ("from-online", "from-offline", "a"):
        with quorate.Node("a", data_dir=tmp_path / folder) as node:
            until(lambda: [row.key for row in node.client().range()] == [b"long"])
