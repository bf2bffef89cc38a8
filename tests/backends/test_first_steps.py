"""Keys and locks over real servers, used as in a first program."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

import quorate


@pytest.fixture
def client(service_url: str) -> Iterator[quorate.Client]:
    with quorate.connect(service_url, timeout=30) as client:
        yield client


def test_keys(client: quorate.Client) -> None:
    foreign = [row.key for row in client.range()]
    first = client.put("config/rate", b"1")
    second = client.put("config/rate", b"2")
    assert second > first
    row = client.get("config/rate")
    assert row is not None
    assert (row.value, row.create_revision, row.mod_revision, row.version) == (b"2", first, second, 2)
    assert [row.key for row in client.range()] == sorted([*foreign, b"config/rate"])
    assert client.delete("config/rate")
    assert not client.delete("config/rate")
    assert [row.key for row in client.range()] == foreign


def test_lock_excludes_others_and_its_tokens_increase(client: quorate.Client) -> None:
    inside, tokens = [0], []

    def work() -> None:
        for _ in range(5):
            with client.lock("shared") as lock:
                inside[0] += 1
                assert inside[0] == 1
                tokens.append(lock.token)
                inside[0] -= 1

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(tokens) == 20
    assert tokens == sorted(set(tokens))
