"""Malicious or broken servers: their data may end a connection, but never the client."""

from __future__ import annotations

import contextlib
import random
import struct
import threading
from collections.abc import Callable, Iterator

import pytest

import quorate
from client.fake import DONE, KIND_ANSWER, KIND_NEWS, KIND_REFUSAL, KIND_WELCOME, READ, FakeNode, frame
from quorate.client._client import NativeClient
from quorate.errors import ConnectionLost, NoQuorum, QuorateError

LONG = 20.0
MEMBER = struct.pack("<QB", 2, 1) + b"b" + b"\x0b127.0.0.1:1" + b"\x01"


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with FakeNode(1) as fake:
        yield fake


def news(count: int = 1, members: bytes = MEMBER, version: int = 1, node: int = 1) -> bytes:
    return struct.pack("<B16sQQQQH", version, b"cluster of tests", node, 1, 1, 5, count) + members


@pytest.mark.parametrize(
    ("welcome", "message"),
    [
        (b"", "damaged"),
        (news()[:50], "damaged"),
        (news(count=2), "damaged"),
        (news(count=65, members=MEMBER * 65), "damaged"),
        (news(members=MEMBER + b"x"), "damaged"),
        (news(members=MEMBER[:-1]), "damaged"),
        (news(members=struct.pack("<QB", 2, 255) + b"b"), "damaged"),
        (news(node=0), "damaged"),
        (news(version=2), "newer version"),
    ],
)
def test_invalid_welcome_is_refused(node: FakeNode, welcome: bytes, message: str) -> None:
    node._news = lambda: welcome  # type: ignore[method-assign]
    with NativeClient(node.address) as remote, pytest.raises(NoQuorum, match=message):
        remote.barrier(0.3).wait()


def test_random_data_after_a_welcome_does_not_harm_the_client(node: FakeNode) -> None:
    """The data are answers and news, shortened, lengthened and changed at random, most with a valid checksum."""
    seed = random.randrange(1 << 30)
    chance = random.Random(seed)
    seeds = [
        (KIND_ANSWER, struct.pack("<QBQQQ", 1 << 20, DONE, 7, 1, 1) + b"result"),
        (KIND_NEWS, news()),
        (KIND_REFUSAL, b"\x03\x05words"),
        (KIND_WELCOME, news()),
        (99, b"of a later version"),
    ]

    def mutated(node: FakeNode, ask: object) -> None:
        kind, payload = chance.choice(seeds)
        changed = bytearray(payload)
        for _ in range(chance.randrange(4)):
            where = chance.randrange(len(changed) + 1)
            choice = chance.randrange(3)
            if choice == 0:
                del changed[where:]
            elif choice == 1:
                changed[where:where] = chance.randbytes(chance.randrange(9))
            elif where < len(changed):
                changed[where] = chance.randrange(256)
        data = frame(kind, bytes(changed))
        if chance.random() < 0.2:
            data = data[: chance.randrange(len(data))] + chance.randbytes(4)
        node._broadcast(data)

    node.handler = mutated  # type: ignore[assignment]
    for _ in range(20):
        with NativeClient(node.address, follow=False, near=False) as remote:
            pending = [remote.ask(READ, b"", 0.05) for _ in range(50)]
            for reply in pending:
                with contextlib.suppress(QuorateError):
                    reply.wait()
            assert remote.alive, f"seed {seed}"
            assert remote.failed is None
    node.handler = lambda node, ask: (DONE, 9, b"")
    with NativeClient(node.address) as remote:
        assert remote.barrier(LONG).wait()[0] == 9


def test_request_that_ends_every_connection_is_given_up(node: FakeNode) -> None:
    def ends(node: FakeNode, ask: object) -> None:
        node.cut()

    node.handler = ends  # type: ignore[assignment]
    with NativeClient(node.address) as remote, pytest.raises(ConnectionLost):
        remote.barrier(LONG).wait()
    assert len(node.requests) == 9


def test_requests_are_answered_during_a_flood_of_news(node: FakeNode) -> None:
    with NativeClient(node.address) as remote:
        remote.wait_connected(LONG)
        flood = threading.Thread(target=lambda: [node.announce(1, term) for term in range(2, 5000)])
        flood.start()
        for _ in range(100):
            remote.barrier(LONG).wait()
        flood.join()
        assert remote.leadership()[1] <= 4999


def test_addresses_that_are_not_in_the_latest_news_are_forgotten(node: FakeNode) -> None:
    with NativeClient(node.address, near=False) as remote:
        remote.wait_connected(LONG)
        for term in range(2, 400):
            node.members = {1: ("n1", node.address), term: ("other", f"127.0.0.1:{term}")}
            node.announce(1, term)
        remote.barrier(LONG).wait()
        assert len(remote.members()) == 2
        assert len(remote.status()["troubles"]) < 128


ANSWERS = [b"", b"\0", bytes(17), b"\xff" * 40, b"HTTP/1.1 200 OK"]


@pytest.mark.parametrize("result", ANSWERS)
def test_invalid_answer_raises_a_quorate_error(node: FakeNode, result: bytes) -> None:
    node.handler = lambda node, ask: (DONE, 7, result)
    node.answers_status = False
    with quorate.connect(f"quorate://{node.address}?timeout=0.2") as client:
        calls: dict[str, Callable[[], object]] = {
            "get": lambda: client.get("k"),
            "local get": lambda: client.get("k", consistency="local"),
            "range": lambda: client.range(prefix="k"),
            "count": lambda: client.count(),
            "put": lambda: client.put("k", b"v"),
            "put_many": lambda: client.put_many({"k": b"v"}),
            "watch": lambda: client.watch("k", revision=3).next(0.2),
            "status": client.status,
            "members": client.members,
            "add_member": lambda: client.add_member("b", "127.0.0.1:1", timeout=0.2),
            "lock": lambda: client.lock("l").acquire(timeout=0.2),
            "holders": lambda: client.lock("l").holders(),
            "queue": lambda: client.queue("q").get(0.2),
            "session": lambda: client.session(),
        }
        other_errors = {}
        for name, call in calls.items():
            try:
                call()
            except QuorateError:
                pass
            except Exception as error:
                other_errors[name] = error
        assert other_errors == {}
