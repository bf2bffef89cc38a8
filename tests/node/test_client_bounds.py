"""Limits for one client: however much it requests, other clients are served, and its resources are freed in seconds."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

import quorate
from node.client_wire import DONE, KIND_ASK, OVERLOADED, WireClient, ask_frame, frame
from node.clusters import Cluster, until
from quorate.engine import messages
from quorate.engine.messages import Kind
from quorate.node.node import NativeNode
from quorate.store import commands
from quorate.store.views import Limit

MIB = 1 << 20


@pytest.fixture
def node() -> Iterator[NativeNode]:
    with Cluster(1, max_clients=20) as cluster:
        yield cluster.leader()


def count(node: NativeNode, counter: str) -> int:
    return int(node.status()["clients"][counter])


def is_served(client: WireClient) -> bool:
    return client.answer(client.ask(Kind.PROPOSE, commands.put("k", "v"))).outcome == DONE


def test_silent_clients_make_room_for_an_active_client(node: NativeNode) -> None:
    with ExitStack() as stack:
        honest = stack.enter_context(WireClient(node))
        assert is_served(honest)
        for _ in range(19):
            stack.enter_context(WireClient(node)).welcome()

        def is_admitted() -> bool:
            late = stack.enter_context(WireClient(node))
            return late.receive().__class__.__name__ == "News" and is_served(late)

        until(is_admitted)
        until(lambda: count(node, "idle"))
        assert is_served(honest)


def test_incomplete_frames_use_a_bounded_amount_of_memory(node: NativeNode) -> None:
    """Each of 10 clients sends 9 MiB of a request of 16 MiB, and then nothing."""
    with ExitStack() as stack:
        honest = stack.enter_context(WireClient(node))
        for _ in range(10):
            client = stack.enter_context(WireClient(node))
            client.welcome()
            client.send(frame(KIND_ASK, bytes(9 * MIB), length=16 * MIB))
            assert is_served(honest)
        until(lambda: count(node, "slow") >= 2)
        until(lambda: count(node, "connected") <= 9)


@pytest.mark.slow
def test_frame_that_arrives_byte_by_byte_is_cut_off(node: NativeNode) -> None:
    with WireClient(node) as client:
        client.welcome()
        begin = time.monotonic()
        for byte in frame(KIND_ASK, bytes(1000)):
            try:
                client.send(bytes([byte]))
            except OSError:
                break
            time.sleep(0.05)
        assert time.monotonic() - begin < 20
        assert until(lambda: count(node, "slow")) == 1


def test_one_client_cannot_use_all_sessions(node: NativeNode) -> None:
    node.execute(commands.set_limits({Limit.SESSIONS: 20}))

    with quorate.connect(f"quorate://{node.address}", timeout=60) as client, ExitStack() as stack:
        for _ in range(11):
            stack.enter_context(client.session(label="greedy"))
        with pytest.raises(quorate.LimitExceeded, match="SESSIONS exceeded; one client may have half"):
            client.session(label="greedy")
        stack.enter_context(client.session(label="honest"))


@pytest.mark.slow
def test_one_client_cannot_use_all_watches(node: NativeNode) -> None:
    """Not even with two connections."""
    body = messages.watch_request(b"wait/", b"wait0", after=node.barrier())
    with WireClient(node) as one, WireClient(node) as other, WireClient(node) as honest:
        for client in (one, other):
            for start in range(1, 33_001, 500):
                client.send(b"".join(ask_frame(id, Kind.WATCH, body) for id in range(start, start + 500)))
            assert client.answer(33_000).outcome == OVERLOADED
        honest.ask(Kind.WATCH, body)
        assert honest.answer(honest.ask(Kind.PROPOSE, commands.put("wait/x", "now"))).outcome == DONE
        assert len(messages.decode_watch(honest.answer(1).result).events) == 1


@pytest.mark.parametrize("kind", ["long values", "many operations", "many fenced operations"])
def test_node_stops_reading_from_a_client_with_many_pending_large_writes(kind: str) -> None:
    """Otherwise the writes of other clients would come after all of them in the log."""
    if kind == "long values":
        writes = [commands.put("large", bytes(900_000))] * 4
    else:
        deletes = [commands.do_delete(str(number)) for number in range(128)]
        writes = [commands.transaction([], deletes, fence=("lock", 1) if "fenced" in kind else None)] * 20
    with Cluster() as cluster:
        leader = cluster.leader()
        with WireClient(leader) as client:
            client.welcome()
            for node in cluster.running:
                if node is not leader:
                    node.stop()  # so that nothing is committed
            before = count(leader, "stalled")
            for write in writes:
                client.ask(Kind.PROPOSE, write)
            until(lambda: count(leader, "stalled") > before)


def test_large_writes_of_one_client_do_not_delay_other_clients() -> None:
    with Cluster() as cluster:
        leader = cluster.leader()
        with WireClient(leader) as large, WireClient(leader) as other:
            for client in (large, other):
                client.welcome()

            def write(puts: int) -> list[int]:
                return [large.ask(Kind.PROPOSE, commands.put(f"large/{at}", bytes(900_000))) for at in range(puts)]

            for id in write(4):
                assert large.answer(id).outcome == DONE
            assert count(leader, "yielded") == 0, "a single client is not delayed"

            def has_yielded() -> bool:
                """The node yields only if the other request arrives while a large write is on its way."""
                for id in write(4):
                    assert is_served(other)
                    assert large.answer(id).outcome == DONE
                return count(leader, "yielded") > 0

            until(has_yielded, 60)


def test_watch_that_looks_like_a_large_transaction_holds_up_no_write():
    """The second byte of a watch request belongs to its revision, and that of a command is its operation."""
    with Cluster(1, begins_at_clock=False) as cluster:
        node = cluster.leader()
        with quorate.connect(f"quorate://{node.address}", timeout=60) as client:
            while (revision := client.put("other", b"")) < 0x0604:
                pass
            with client.watch("config/some/quiet/key", revision=revision) as watch, ThreadPoolExecutor() as threads:
                event = threads.submit(next, iter(watch))
                for _ in range(50):
                    client.put("other", b"")
                client.put("config/some/quiet/key", b"new")
                assert event.result(60).value == b"new"
            assert node.status()["clients"]["stalled"] == 0
