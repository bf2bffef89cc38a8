"""Transactions that arrive late or whose answer is lost run at most once, and the session survives."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import quorate
from quorate import op
from quorate.backends.reply import Reply, failed
from quorate.errors import ConnectionLost

LOST = ConnectionLost("the answer was lost on purpose")


@pytest.fixture
def client(plain_url: str) -> Iterator[quorate.Client]:
    with quorate.connect(plain_url, timeout=30) as client:
        client.put("ready", b"")
        yield client


def replace_next_commit(client: quorate.Client, commit: Callable[..., Reply[Any]]) -> Callable[..., Reply[Any]]:
    """Replace the next commit in the session of a client. Return the session's own method."""
    (client_session,) = client._core.backend._sessions._writers.values()
    session = client_session._session
    real = session.commit

    def once(*arguments: Any) -> Reply[Any]:
        session.commit = real
        return commit(*arguments)

    session.commit = once
    return real


def lose_next_answer(client: quorate.Client) -> None:
    """Complete the next transaction of a client, but lose its answer."""

    def commit(*arguments: Any) -> Reply[Any]:
        reply: Reply[Any] = Reply()
        real(*arguments).then(lambda _: reply.fail(LOST))
        return reply

    real = replace_next_commit(client, commit)


def test_completed_transaction_is_not_repeated(client: quorate.Client, plain_url: str) -> None:
    with quorate.connect(plain_url) as other:
        for count in range(1, 4):
            lose_next_answer(client)
            with client.lock("x", lease=10, timeout=5) as lock:
                # New keys change what keys share over ZooKeeper.
                other.put_many([(f"others/{count}/{number}", b"") for number in range(1000)])
                lose_next_answer(client)
                assert client.increment("count", timeout=5) == count
                assert lock.held


def test_transaction_that_never_arrived_is_sent_again(client: quorate.Client) -> None:
    replace_next_commit(client, lambda *_: failed(LOST))
    assert client.increment("count") == 1
    assert client.increment("count") == 2


def test_late_transaction_has_no_effect(client: quorate.Client, plain_url: str) -> None:
    late = []

    def hold(*arguments: Any) -> Reply[Any]:
        late.append(arguments)
        other.put("place", b"taken")
        return failed(LOST)

    with quorate.connect(plain_url) as other:
        real = replace_next_commit(client, hold)
        reply = client.transaction().when(op.missing("place")).then(op.put("place", b"mine")).commit()
        assert not reply.succeeded
        other.delete("place")
        real(*late[0]).wait(20)
        assert client.get("place") is None
        assert client.increment("count", timeout=5) == 1
