"""Client connections: valid requests and their answers, invalid ones, and clients that cannot harm the node."""

from __future__ import annotations

import os
import socket
import struct
import threading
import time
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from effort import effort
from node.client_wire import (
    DONE,
    KIND_ASK,
    KIND_CLIENT,
    MALFORMED,
    OVERLOADED,
    STOPPED_BEFORE,
    ConnectionEnded,
    News,
    WireClient,
    ask_frame,
    client_hello,
    frame,
)
from node.clusters import Cluster, until
from quorate.engine import messages
from quorate.engine.messages import Kind
from quorate.node.node import NativeNode, cluster_of
from quorate.store import commands
from quorate.store.views import Result

SOON = 20.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def leader(cluster: Cluster) -> NativeNode:
    return cluster.leader()


@pytest.fixture
def follower(cluster: Cluster) -> NativeNode:
    leading = cluster.leader()
    return next(node for node in cluster.nodes.values() if node is not leading)


@pytest.fixture
def alone() -> Iterator[NativeNode]:
    """A cluster of one that takes three clients."""
    with Cluster(1, max_clients=3) as cluster:
        yield cluster.leader()


def count(node: NativeNode, counter: str) -> int:
    return int(node.status()["clients"][counter])


def parked(node: NativeNode) -> int:
    return int(node.status()["queues"]["parked"])


def test_client_gets_the_cluster_and_the_leader_in_the_welcome(cluster: Cluster, leader: NativeNode) -> None:
    right = cluster_of(leader.first_members)
    for node in cluster.nodes.values():
        for hello in (client_hello(), client_hello(right), client_hello(label=b""), client_hello(label=b"x" * 255)):
            with WireClient(node, hello=hello) as client:
                news = client.welcome()
                assert (news.cluster, news.node, news.leader) == (right, node.id, leader.id)
                assert news.members.keys() == leader.first_members.keys()
                assert all(flags == 1 for _, _, flags in news.members.values())
    until(lambda: all(count(node, "connected") == 0 for node in cluster.nodes.values()))


def test_every_node_answers_every_kind_of_request(cluster: Cluster) -> None:
    for number, node in enumerate(cluster.nodes.values()):
        key = f"kinds/{number}"
        with WireClient(node) as client:
            done = client.answer(client.ask(Kind.PROPOSE, commands.put(key, "v")))
            assert done.outcome == DONE
            revision = Result.decode(done.result).revision
            assert done.index == revision
            assert client.answer(client.ask(Kind.READ)).index >= revision
            answer = client.answer(client.ask(Kind.QUERY, messages.key_query(key.encode())))
            row = messages.decode_key(answer.result)[1]
            assert row is not None
            assert row.mod_revision == revision
            body = messages.watch_request(key.encode(), key.encode() + b"\0", after=0)
            events = messages.decode_watch(client.answer(client.ask(Kind.WATCH, body)).result).events
            assert [event.revision for event in events] == [revision]
            waited = client.answer(client.ask(Kind.AWAIT, messages.await_request(1, 1)))
            assert waited.outcome == DONE
            status = messages.decode_status(client.answer(client.ask(Kind.STATUS)).result)
            assert status["name"] == node.name
            assert status["clients"]["connected"] >= 1


def test_requests_that_arrive_together_are_processed_and_answered_together(leader: NativeNode) -> None:
    with WireClient(leader) as client:
        client.welcome()
        before = leader.status()["steps"]
        client.send(b"".join(ask_frame(id, Kind.PROPOSE, commands.increment("count")) for id in range(1, 1001)))
        answers = [client.answer(id) for id in range(1, 1001)]
    assert [Result.decode(answer.result).number for answer in answers] == list(range(1, 1001))
    assert [answer.index for answer in answers] == list(range(answers[0].index, answers[0].index + 1000))
    assert leader.status()["steps"] - before < 700


def test_request_that_arrives_byte_by_byte_is_answered(leader: NativeNode) -> None:
    data = client_hello() + ask_frame(7, Kind.PROPOSE, commands.put("bytes", "v"))
    with WireClient(leader, hello=b"") as client:
        for byte in data:
            client.send(bytes([byte]))
        assert isinstance(client.receive(), News)
        assert client.answer(7).outcome == DONE


def test_large_requests_and_answers_arrive_complete(alone: NativeNode) -> None:
    value = os.urandom(1 << 20)
    with WireClient(alone) as client:  # on a slow machine, so much data could cause an election among three
        ids = [client.ask(Kind.PROPOSE, commands.put(f"large/{i}", value), patience=60) for i in range(8)]
        assert all(client.answer(id).outcome == DONE for id in ids)
        body = messages.range_query(b"large/", b"large0")
        _, more, rows = messages.decode_range(client.answer(client.ask(Kind.QUERY, body)).result)
        assert more  # the rest needs another request
        assert [row.value == value for row in rows] == [True] * 3


def test_malformed_bodies_are_answered_and_the_connection_continues(leader: NativeNode) -> None:
    with WireClient(leader) as client:
        for kind, body in [
            (Kind.PROPOSE, b""),
            (Kind.PROPOSE, b"invalid command"),
            (Kind.QUERY, b"?"),
            (0, b""),
            (200, b"x"),
        ]:
            assert client.answer(client.ask(kind, body)).outcome == MALFORMED
        assert client.answer(client.ask(Kind.READ)).outcome == DONE


HELLOS = {
    "another cluster": (client_hello(b"someone else's.."), "wrong_cluster", 1),
    "a newer version": (client_hello(version=2), "newer_version", 2),
    "no version": (client_hello(version=0), "malformed", 16),
    "nothing": (frame(KIND_CLIENT, b""), "malformed", 16),
    "half a hello": (frame(KIND_CLIENT, b"\x01" + bytes(30)), "malformed", 16),
    "too long a hello": (frame(KIND_CLIENT, b"\x01" + bytes(45) + b"ab"), "malformed", 16),
}


@pytest.mark.parametrize(("data", "counter", "reason"), HELLOS.values(), ids=HELLOS)
def test_invalid_hello_is_refused_with_a_reason(leader: NativeNode, data: bytes, counter: str, reason: int) -> None:
    before = count(leader, counter)
    with WireClient(leader, hello=data) as client:
        refusal = client.wait_closed()
        assert refusal is not None
        assert refusal.reason == reason
        assert refusal.text
    until(lambda: count(leader, counter) == before + 1)


NONSENSE = {
    "malformed frame": (b"not a frame at all", "malformed"),
    "a wrong checksum": (frame(KIND_ASK, bytes(20), crc=1), "malformed"),
    "a newer frame": (frame(KIND_ASK, bytes(20), version=2), "malformed"),
    "a huge claim": (frame(KIND_ASK, b"", length=0xFFFFFFFF), "too_large"),
    "a claim over the bound": (frame(KIND_ASK, b"", length=(16 << 20) + 65), "too_large"),
    "a question without a head": (frame(KIND_ASK, bytes(12)), "malformed"),
    "a message of a member": (frame(2, bytes(50)), "malformed"),
    "a second hello": (client_hello(), "malformed"),
    "an answer": (frame(6, bytes(50)), "malformed"),
    "an unknown kind": (frame(99, b""), "malformed"),
}


@pytest.mark.parametrize(("data", "counter"), NONSENSE.values(), ids=NONSENSE)
def test_invalid_frame_ends_only_its_own_connection(leader: NativeNode, data: bytes, counter: str) -> None:
    before = count(leader, counter)
    with WireClient(leader) as other, WireClient(leader) as client:
        other.welcome()
        client.welcome()
        client.send(data)
        client.wait_closed()
        until(lambda: count(leader, counter) == before + 1)
        assert other.answer(other.ask(Kind.PROPOSE, commands.put("k", "v"))).outcome == DONE


@settings(max_examples=effort(80), suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(
    st.lists(
        st.one_of(
            st.binary(max_size=300).map(lambda raw: frame(KIND_ASK, raw)),
            st.tuples(st.integers(0, 12), st.binary(max_size=80)).map(
                lambda question: ask_frame(1, *question, patience=0.01)
            ),
            st.binary(min_size=1, max_size=60),
        ),
        max_size=12,
    )
)
def test_random_data_after_a_hello_does_not_stop_the_node(cluster: Cluster, said: list[bytes]) -> None:
    node = cluster.nodes["a"]
    with WireClient(node) as client:
        client.welcome()
        try:
            client.send(b"".join(said))
            client.socket.shutdown(socket.SHUT_WR)
        except OSError:
            pass
        client.wait_closed()
    assert node.running


def test_client_above_the_limit_is_refused(alone: NativeNode) -> None:
    clients = [WireClient(alone) for _ in range(3)]
    try:
        for client in clients:
            client.welcome()
            assert client.answer(client.ask(Kind.READ)).outcome == DONE  # a silent client would have to make room
        with WireClient(alone) as more:
            refusal = more.wait_closed()
            assert refusal is not None
            assert refusal.reason == 3
        until(lambda: count(alone, "turned_away") == 1)
        clients.pop().socket.close()
        until(lambda: count(alone, "connected") == 2)
        with WireClient(alone) as again:
            again.welcome()
        for client in clients:
            assert client.answer(client.ask(Kind.READ)).outcome == DONE
    finally:
        for client in clients:
            client.socket.close()


def test_requests_of_a_closed_connection_are_dropped(leader: NativeNode) -> None:
    body = messages.watch_request(b"nobody/", b"nobody0", after=leader.barrier())
    with WireClient(leader) as client:
        client.send(b"".join(ask_frame(id, Kind.WATCH, body, patience=3000) for id in range(1, 2001)))
        until(lambda: parked(leader) == 2000)
    until(lambda: parked(leader) == 0)
    until(lambda: count(leader, "connected") == 0)


def test_watches_of_a_client_leave_room_for_its_writes(leader: NativeNode) -> None:
    body = messages.watch_request(b"wait/", b"wait0", after=leader.barrier())
    with WireClient(leader) as client:
        for start in range(1, 10_001, 500):
            client.send(b"".join(ask_frame(id, Kind.WATCH, body) for id in range(start, start + 500)))
        until(lambda: parked(leader) == 10_000)
        client.send(ask_frame(10_001, Kind.PROPOSE, commands.put("wait/x", "now")))
        for id in range(1, 10_001):
            assert len(messages.decode_watch(client.answer(id).result).events) == 1
        assert client.answer(10_001).outcome == DONE


def test_watches_of_a_client_are_bounded(leader: NativeNode) -> None:
    body = messages.watch_request(b"wait/", b"wait0", after=leader.barrier())
    with WireClient(leader) as client:
        for start in range(1, 33_001, 500):
            client.send(b"".join(ask_frame(id, Kind.WATCH, body) for id in range(start, start + 500)))
        assert client.answer(32_769).outcome == OVERLOADED
        assert parked(leader) <= 32_768
    until(lambda: parked(leader) == 0)


def test_client_that_reads_late_gets_every_answer(leader: NativeNode) -> None:
    leader.execute(commands.put("late", os.urandom(20_000)))
    before = count(leader, "stalled")
    with WireClient(leader, small_window=True) as client:
        body = messages.key_query(b"late", local=True)
        answers = count(leader, "answers")

        def send() -> None:
            for number in range(1500):
                if number == 750:  # a node that reads all requests at once has nothing left to stall
                    until(lambda: count(leader, "answers") >= answers + 750 or count(leader, "stalled") > before)
                client.ask(Kind.QUERY, body)

        sender = threading.Thread(target=send)
        sender.start()
        until(lambda: count(leader, "stalled") > before)
        for id in range(1, 1501):
            assert len(client.answer(id).result) > 20_000
        sender.join(SOON)


@pytest.mark.slow
def test_client_that_reads_slowly_stays_connected(leader: NativeNode) -> None:
    leader.execute(commands.put("slow", os.urandom(20_000)))
    with WireClient(leader, small_window=True) as client:
        body = messages.key_query(b"slow", local=True)
        client.send(b"".join(ask_frame(id, Kind.QUERY, body) for id in range(1, 501)))
        slow_until = time.monotonic() + 7  # a client that reads nothing is closed after 5 s
        for id in range(1, 501):
            assert len(client.answer(id).result) > 20_000
            if time.monotonic() < slow_until:
                time.sleep(0.25)


@pytest.mark.slow
def test_client_that_does_not_read_is_disconnected(leader: NativeNode) -> None:
    leader.execute(commands.put("stuck", os.urandom(1 << 20)))
    before = count(leader, "stuck")
    with WireClient(leader, small_window=True) as client, WireClient(leader) as other:
        body = messages.key_query(b"stuck", local=True)
        client.send(b"".join(ask_frame(id, Kind.QUERY, body) for id in range(1, 41)))
        while count(leader, "stuck") == before:
            # Meanwhile other clients are served.
            assert other.answer(other.ask(Kind.QUERY, messages.key_query(b"k", local=True))).outcome == DONE
        until(lambda: count(leader, "connected") == 1)
    assert leader.status()["running"]


def test_client_with_too_many_unread_answers_is_disconnected(leader: NativeNode) -> None:
    leader.execute(commands.put("flood", os.urandom(1 << 20)))
    before = count(leader, "stuck")
    body = messages.watch_request(b"flood", b"flood\0", after=leader.barrier())
    with WireClient(leader, small_window=True) as client:
        client.send(b"".join(ask_frame(id, Kind.WATCH, body) for id in range(1, 201)))
        until(lambda: parked(leader) == 200)
        # One event answers all watches at once, which makes 200 MiB for a client that reads nothing.
        leader.execute(commands.put("flood", os.urandom(1 << 20)))
        until(lambda: count(leader, "stuck") == before + 1)
    until(lambda: count(leader, "connected") == 0)


def test_node_without_a_majority_still_answers_status_requests() -> None:
    with Cluster(3) as cluster:
        leading = cluster.leader()
        for node in cluster.nodes.values():
            if node is not leading:
                node.stop()
        # Without a majority nothing is committed, and the clients send more requests than the node queues.
        clients = [WireClient(leading) for _ in range(10)]
        try:
            for client in clients:
                client.send(b"".join(ask_frame(id, Kind.PROPOSE, commands.put("k", "v")) for id in range(1, 8001)))
            until(lambda: count(leading, "asks") == 80_000)
            with WireClient(leading) as other:
                status = messages.decode_status(other.answer(other.ask(Kind.STATUS)).result)
            assert status["queues"]["pending"] < 66_000
        finally:
            for client in clients:
                client.socket.close()
        until(lambda: count(leading, "connected") == 0)


def test_clients_are_notified_of_a_new_leader() -> None:
    with Cluster() as cluster:
        leading = cluster.leader()
        others = [node for node in cluster.nodes.values() if node is not leading]
        clients = [WireClient(node) for node in others]
        try:
            for client in clients:
                assert client.welcome().leader == leading.id
            leading.stop()
            for client in clients:
                while not client.news or client.news[-1].leader in (0, leading.id):
                    client.receive()
                assert client.news[-1].leader in {node.id for node in others}
                assert client.news[-1].term > client.news[0].term
        finally:
            for client in clients:
                client.socket.close()


def test_stopping_node_answers_before_it_closes_connections() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader()
        with WireClient(node) as client:
            body = messages.watch_request(b"a", b"b", after=0)
            id = client.ask(Kind.WATCH, body)
            until(lambda: parked(node) == 1)
            node.stop()
            assert client.answer(id).outcome == STOPPED_BEFORE
            with pytest.raises(ConnectionEnded):
                client.receive()


def test_increments_of_many_clients_are_all_counted(cluster: Cluster) -> None:
    nodes = list(cluster.nodes.values())

    def count_up(number: int) -> None:
        with WireClient(nodes[number % 3]) as client:
            for _ in range(10):
                ids = [client.ask(Kind.PROPOSE, commands.increment("together")) for _ in range(20)]
                for id in ids:
                    assert client.answer(id).outcome == DONE

    threads = [threading.Thread(target=count_up, args=(number,)) for number in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    with WireClient(nodes[1]) as client:
        row = messages.decode_key(client.answer(client.ask(Kind.QUERY, messages.key_query(b"together"))).result)[1]
    assert row is not None
    assert row.value == b"2400"


@pytest.mark.slow
def test_client_that_sends_half_a_frame_is_disconnected(leader: NativeNode) -> None:
    before = count(leader, "slow")
    with WireClient(leader) as client:
        client.welcome()
        client.socket.settimeout(60)
        client.send(frame(KIND_ASK, bytes(100))[:50])
        refusal = client.wait_closed()
        assert refusal is not None
    until(lambda: count(leader, "slow") == before + 1)


def test_wire_format_has_stable_outcome_numbers() -> None:
    """Other releases read these numbers, so they never change."""
    assert (DONE, OVERLOADED, STOPPED_BEFORE, MALFORMED) == (1, 4, 10, 15)
    assert struct.calcsize("<QBQQQ") == 33
