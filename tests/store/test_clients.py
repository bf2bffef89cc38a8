"""From store version 3 on, each client has limits, and the values of holders and waiters count for the store's size."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.errors import StorageError
from quorate.store import Store
from quorate.store import commands as c
from quorate.store.views import Limit, PermitKind, Result, SessionEnd, Status
from store.driver import Driver


class Clients(Driver):
    """Two sessions of the client ``greedy``, and one of ``honest``."""

    def __init__(self, version: int = 3) -> None:
        super().__init__()
        self.ok(c.set_version(version))
        self.greedy, self.second, self.honest = (
            self.open_named(nonce, label)
            for nonce, label in enumerate((b"greedy@a 1 x", b"greedy@b 2 y", b"honest@a"), 1)
        )

    def open_named(self, nonce: int, label: bytes) -> int:
        return self.ok(self.session_open(nonce, label)).number

    def session_open(self, nonce: int, label: bytes) -> bytes:
        return c.session_open(nonce.to_bytes(16, "little"), 10_000, label=label)

    def acquire(self, session: int, number: int, **options: Any) -> Result:
        return self.do(c.acquire(f"lock/{session}/{number}", session=session, acquisition=number, **options))


@pytest.fixture
def log() -> Clients:
    return Clients()


def is_refused(result: Result, limit: Limit, client: bytes = b"greedy") -> bool:
    return (result.status, result.number, result.body) == (Status.LIMIT, limit, client)


def test_number_of_sessions_of_a_client_is_limited(log: Clients) -> None:
    log.ok(c.set_limits({Limit.CLIENT_SESSIONS: 2}))
    assert is_refused(log.do(log.session_open(9, b"greedy@c")), Limit.CLIENT_SESSIONS)
    log.open_named(10, b"honest@b")
    for number in range(11, 15):  # sessions without a client's name have no common limit
        log.open_named(number, b"greedy")
    log.ok(c.session_end(log.greedy, SessionEnd.GOODBYE))
    log.open_named(9, b"greedy@c")


def test_number_of_permits_of_a_client_is_limited_over_all_its_sessions(log: Clients) -> None:
    log.ok(c.set_limits({Limit.CLIENT_PERMITS: 3}))
    assert log.acquire(log.greedy, 1).granted
    assert log.acquire(log.second, 2).granted
    assert log.do(c.acquire(f"lock/{log.greedy}/1", session=log.second, acquisition=3)).status == Status.QUEUED
    assert is_refused(log.acquire(log.greedy, 4), Limit.CLIENT_PERMITS)
    assert log.acquire(log.greedy, 1).granted  # a repeated request gets the same answer
    assert log.acquire(log.honest, 1).granted
    log.ok(c.cancel(session=log.second, acquisition=3))
    assert log.acquire(log.greedy, 4).granted


def test_keys_and_values_of_a_client_are_limited_in_bytes(log: Clients) -> None:
    log.ok(c.set_limits({Limit.CLIENT_BYTES: 1000}))
    log.ok(c.put("a", bytes(500), session=log.greedy))
    assert log.acquire(log.second, 1, value=bytes(200)).granted
    assert log.store.clients()["greedy"] == (2, 1, 56 + 1 + 500 + 200)
    for command in (
        c.put("b", bytes(300), session=log.second),
        c.put("b", bytes(300), session=log.second, owned=True),
        c.compare_and_set("b", bytes(300), 0, session=log.second),
        c.transaction([], [c.do_put("b", bytes(40)), c.do_put("c", bytes(100))], session=log.second),
        c.holder_value(bytes(500), session=log.second, acquisition=1),
        c.acquire("more", session=log.greedy, acquisition=2, value=bytes(300)),
    ):
        assert is_refused(log.do(command), Limit.CLIENT_BYTES)
    log.ok(c.put("b", bytes(500), session=log.honest))
    log.ok(c.holder_value(bytes(10), session=log.second, acquisition=1))
    log.ok(c.put("b", bytes(300), session=log.second))  # the key counts for the last client that wrote it
    assert log.store.clients()["honest"][2] == 0


def test_key_counts_for_its_client_after_the_session_ended(log: Clients) -> None:
    log.ok(c.put("a", bytes(500), session=log.honest))
    log.ok(c.session_end(log.honest, SessionEnd.EXPIRED))
    assert log.store.clients()["honest"] == (0, 0, 557)
    again = log.open_named(9, b"honest@later")
    log.ok(c.set_limits({Limit.CLIENT_BYTES: 600}))
    assert is_refused(log.do(c.put("b", b"", session=again)), Limit.CLIENT_BYTES, b"honest")
    log.ok(c.delete("a"))
    log.ok(c.put("b", b"", session=again))


def test_client_without_sessions_and_keys_is_forgotten(log: Clients) -> None:
    log.ok(c.session_end(log.honest, SessionEnd.GOODBYE))
    assert "honest" not in log.store.clients()
    log.open_named(9, b"later@a")  # reuses the number of the forgotten client
    assert Driver(Store.restore([log.saved()])).saved() == log.saved()


def test_values_of_holders_and_waiters_count_for_the_size_of_the_store(log: Clients) -> None:
    log.ok(c.set_limits({Limit.STORE_BYTES: log.store.figures()["bytes"] + 10_000}))
    assert log.acquire(log.greedy, 1, value=bytes(9000)).granted
    for command in (
        c.acquire("a", session=log.second, acquisition=1, value=bytes(1000)),
        c.acquire(f"lock/{log.greedy}/1", session=log.second, acquisition=1, value=bytes(1000)),
        c.holder_value(bytes(10_000), session=log.greedy, acquisition=1),
    ):
        assert is_refused(log.do(command), Limit.STORE_BYTES, b"")
    # Sessions and locks without values are still allowed, because clients need them to delete keys.
    last = log.open_named(9, b"honest@b")
    assert log.acquire(last, 1).granted
    log.ok(c.holder_value(bytes(10), session=log.greedy, acquisition=1))
    assert log.acquire(last, 2, value=bytes(1000)).granted


@pytest.mark.parametrize("version", [1, 2])
def test_earlier_versions_have_no_limits_for_clients(version: int) -> None:
    log = Clients(version)
    assert log.do(c.set_limits({Limit.CLIENT_PERMITS: 1})).status == Status.INVALID
    log.ok(c.set_limits({Limit.STORE_BYTES: 1024}))
    assert log.acquire(log.greedy, 1, value=bytes(60_000)).granted
    assert log.store.clients() == {}


@pytest.mark.parametrize("version", [1, 2])
def test_client_above_a_new_limit_keeps_its_data(version: int) -> None:
    log = Clients(version)
    for number in range(1, 6):
        assert log.acquire(log.greedy, number, value=bytes(1000)).granted
    log.ok(c.put("before", bytes(1000), session=log.greedy))
    old = log.saved()
    log = Clients()
    log.store, log.index = Store.restore([old]), 0
    log.index = log.store.applied_index
    log.ok(c.set_version(3))
    log.ok(c.set_limits({Limit.CLIENT_SESSIONS: 1, Limit.CLIENT_PERMITS: 2, Limit.CLIENT_BYTES: 3000}))
    assert log.store.clients() == {"greedy": (2, 5, 5000), "honest": (1, 0, 0)}
    assert is_refused(log.do(log.session_open(9, b"greedy@c")), Limit.CLIENT_SESSIONS)
    assert is_refused(log.acquire(log.greedy, 6), Limit.CLIENT_PERMITS)
    assert is_refused(log.do(c.put("more", b"", session=log.second)), Limit.CLIENT_BYTES)
    assert [log.acquire(log.greedy, number).granted for number in range(1, 6)] == [True] * 5
    assert log.value("before") == bytes(1000)


def test_snapshot_continues_with_the_same_counts(log: Clients) -> None:
    log.ok(c.put("kept", bytes(100), session=log.greedy))
    log.ok(c.put("owned", bytes(100), session=log.second, owned=True))
    pool: dict[str, Any] = {"kind": PermitKind.SEMAPHORE, "capacity": 2}
    log.acquire(log.honest, 1, value=bytes(100), **pool)
    log.acquire(log.greedy, 1)
    log.ok(c.force_release(f"lock/{log.greedy}/1", "why"))
    other = Driver(Store.restore([log.saved()]))
    assert other.store.clients() == log.store.clients() == {"greedy": (2, 1, 321), "honest": (1, 1, 100)}
    follower = Driver()
    follower.store.install([log.saved()])
    follower.index = log.index
    for driver in (log, other, follower):
        driver.ok(c.session_open(b"n" * 16, 10_000, label=b"new@a"))
        for session in (log.greedy, log.second, log.honest):
            driver.ok(c.session_end(session, SessionEnd.EXPIRED))
        assert driver.store.clients() == {"greedy": (0, 0, 160), "new": (1, 0, 0)}
    assert log.saved() == other.saved() == follower.saved()


def test_damaged_clients_are_refused(log: Clients) -> None:
    log.ok(c.put("kept", b"value", session=log.greedy))
    data = log.saved()
    for wrong in (
        data.replace(b"greedy", b"gree@y", 1),
        data.replace(b"greedy", b"honest", 1),
        data.replace(b"greedy", b"absent", 1),
        data.replace(b"\x01\x00kept", b"\x09\x00kept"),
    ):
        assert wrong != data
        with pytest.raises(StorageError, match=r"client|session|key"):
            Store.restore([wrong])


@pytest.mark.slow
def test_clients_above_the_maximum_have_no_limits() -> None:
    """Data of further clients counts for none, and stays so after a restore."""
    log = Driver()
    log.ok(c.set_version(3))
    first = log.ok(c.session_open(b"f" * 16, 10_000, label=b"first@")).number
    batch = []
    for number in range(1, 65_536):
        opened = log.index + 1 + 3 * (number - 1)
        batch += [
            c.session_open(number.to_bytes(16, "big"), 10_000, label=b"%d@" % number),
            c.put(b"%d" % number, b"", session=opened),
            c.session_end(opened, SessionEnd.GOODBYE),
        ]
    log.store.apply_batch(log.index + 1, 1, batch, decode=False)
    log.index += len(batch)
    assert len(log.store.clients()) == 65_535
    late = log.ok(c.session_open(b"l" * 16, 10_000, label=b"late@1")).number
    log.ok(c.put("late", b"", session=late))
    log.ok(c.delete("7"))
    log.ok(c.session_open(b"m" * 16, 10_000, label=b"late@2"))
    assert log.store.clients()["late"] == (1, 0, 0)
    other = Driver(Store.restore([log.saved()]))
    assert other.store.clients() == log.store.clients()
    for driver in (log, other):
        driver.ok(c.session_end(late, SessionEnd.GOODBYE))
        driver.ok(c.session_end(first, SessionEnd.GOODBYE))
    assert other.saved() == log.saved()


@pytest.mark.parametrize("limit", [Limit.STORE_BYTES, Limit.CLIENT_BYTES])
def test_reserve_of_bytes_is_bounded(limit: Limit) -> None:
    log = Clients(4)
    log.ok(c.set_limits({limit: 1024}))

    def put(number: int, reserve: bool) -> Result:
        return log.do(c.transaction([], [c.do_put(f"{number}", bytes(10**6))], session=log.greedy, reserve=reserve))

    assert put(0, False).number == limit
    assert [put(number, True).status for number in range(17)] == [Status.OK] * 16 + [Status.LIMIT]
    assert Store.restore([log.saved()]).reader.count() == 16


def test_reserve_of_keys_is_bounded() -> None:
    log = Clients(4)
    log.ok(c.set_limits({Limit.KEYS: 100}))
    for batch in range(2001):
        log.ok(c.transaction([], [c.do_put(f"{batch}/{number}", b"") for number in range(100)], reserve=True))
    refused = log.do(c.transaction([], [c.do_put("more", b"")], reserve=True))
    assert (refused.status, refused.number) == (Status.LIMIT, Limit.KEYS)


def test_reserve_is_an_unknown_flag_before_version_4(log: Clients) -> None:
    result = log.do(c.transaction([], [c.do_put("key", b"")], reserve=True))
    assert (result.status, result.body) == (Status.MALFORMED, b"unknown flags")
    assert log.value("key") is None
