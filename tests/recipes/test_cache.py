"""The cache on a real node or service. `test_cache_under_faults.py` has the laws that depend on time."""

from __future__ import annotations

import asyncio
import enum
import gc
import os
import pickle
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import url_of
from quorate.client.flow import run
from quorate.errors import InvalidArgument, Rejected, RequestTimeout
from recipes.waiting import ThreadCall, until

LEASE = 30  # so that a slow machine loses none


class Database:
    """Values that count their changes, and a loader that counts its calls."""

    def __init__(self) -> None:
        self.versions: Counter[Any] = Counter()
        self.loads: list[Any] = []
        self.gate = threading.Event()
        self.gate.set()

    def load(self, key: Any) -> int:
        version = self.versions[key]
        self.loads.append(key)
        assert self.gate.wait(60)
        return version


@pytest.fixture
def database() -> Database:
    return Database()


def leased(client: Any, load: Any, **options: Any) -> Any:
    """Return a cache that has its lease, however slow the machine is."""
    cache = client.cache("users", load, lease=LEASE, **options)
    state = getattr(cache, "_thing", cache)._state
    until(lambda: run(state.lease.request()) or state.entries.is_leased)
    return cache


def threads_in_loads(cache: Any) -> set[int]:
    """Return a set that gets each thread that runs or shares a load from now on."""
    seen: set[int] = set()
    cache._loader.caller = lambda: seen.add(threading.get_ident()) or threading.get_ident()
    return seen


@pytest.fixture
def other(one_node: Any, threads: quorate.Client) -> Iterator[quorate.Client]:
    """Another client in the namespace of `threads`."""
    with quorate.connect(url_of(one_node), timeout=60) as client:
        yield client.namespace(threads._core.prefix)


def test_value_is_loaded_once_until_it_is_invalidated(client: Any, database: Database) -> None:
    with leased(client, database.load) as users, leased(client, database.load) as second:
        assert [users.get(7), users.get(7), second.get(7), second.get(8), second.get(8)] == [0] * 5
        assert database.loads == [7, 7, 8]
        database.versions[7] += 1
        users.invalidate(7)
        assert [users.get(7), second.get(7), second.get(8), users.get(7), second.get(7)] == [1, 1, 0, 1, 1]
        assert database.loads == [7, 7, 8, 7, 7]
        assert users.stats() == quorate.CacheStats(hits=2, misses=2, evictions=0, size=1, is_leased=True)
        assert repr(second) == "<Cache 'users', 2 values>"
    assert [users.get(7), users.get(7), len(database.loads)] == [1, 1, 7]
    assert not client.range(prefix=".quorate/cache/users/m/")


def test_first_get_waits_for_the_lease_so_its_value_is_kept(threads: quorate.Client, monkeypatch: Any) -> None:
    monkeypatch.setattr("quorate.recipes.cache_lease.FIRST_LEASE_SECONDS", 60)
    with threads.cache("users", lambda key: object()) as users:
        assert users.get(7) is users.get(7)


def test_every_invalidation_has_arrived_when_it_returns(
    threads: quorate.Client, other: quorate.Client, database: Database
) -> None:
    writer = other.cache("users", database.load)  # it never gets, so it takes no lease
    with leased(threads, database.load) as users:
        assert users.get("kept") == 0
        for version in range(1, 40):
            database.versions[7] = version
            writer.invalidate(7)
            assert users.get(7) == version
        assert (users.get("kept"), database.loads.count("kept")) == (0, 1)
        assert threads.count(prefix=".quorate/cache/users/") == 16 + 1


def test_concurrent_writers_lose_no_invalidation(threads: quorate.Client, other: quorate.Client) -> None:
    database = Database()
    with leased(threads, database.load) as first, leased(other, database.load) as second:

        def write(key: int) -> None:
            writer, reader = (first, second) if key % 2 else (second, first)
            for version in range(1, 8):
                database.versions[key] = version
                writer.invalidate(key)
                assert reader.get(key) == version

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(write, range(6)))


def test_many_keys_and_all_keys_are_invalidated(threads: quorate.Client, other: quorate.Client) -> None:
    keys = [f"{number:0200}" for number in range(250)]  # several rows
    with leased(threads, lambda key: object()) as users, other.cache("users", str) as writer:
        for key in [*keys, "kept"]:
            users.get(key)
        writer.invalidate_many(iter(keys))
        writer.invalidate_many([])
        assert users.stats().size == 1
        writer.clear()
        assert users.stats().size == 0
        users.get("kept")
        writer.invalidate("kept", wait=False)
        until(lambda: users.stats().size == 0)


class Plan(enum.IntEnum):
    FREE = 7


def test_spellings_are_loaded_apart_and_invalidated_together(threads: quorate.Client, other: quorate.Client) -> None:
    keys = [7, "7", b"7", "07", "\ud800", b"\xff", ""]
    with leased(threads, lambda key: key) as users:
        assert [users.get(key) for key in [*keys, *keys, Plan.FREE]] == [*keys, *keys, 7]
        other.cache("users", str).invalidate_many([Plan.FREE, "\ud800", b"\xff", b""])
        assert users.stats().size == 1


def test_load_that_an_invalidation_overtakes_is_repeated(
    threads: quorate.Client, other: quorate.Client, database: Database
) -> None:
    with leased(threads, database.load) as users:
        database.gate.clear()
        early = ThreadCall(lambda: users.get(7))
        until(lambda: database.loads)
        database.versions[7] = 1
        other.cache("users", str).invalidate(7)
        late = ThreadCall(lambda: users.get(7))
        until(lambda: len(database.loads) == 2)  # it does not wait for the outdated load
        database.gate.set()
        assert (early.result(), late.result(), users.get(7), len(database.loads)) == (1, 1, 1, 2)


def test_get_returns_even_if_every_load_is_overtaken(threads: quorate.Client) -> None:
    loads = []

    def load(key: int) -> int:
        loads.append(key)
        users.invalidate(key)
        return len(loads)

    with leased(threads, load) as users:
        assert (users.get(7), users.stats().size) == (3, 0)


def test_threads_share_a_load_and_its_error_is_not_kept(threads: quorate.Client, database: Database) -> None:
    def load(key: int) -> int:
        return 1 // database.load(key)

    with leased(threads, load) as users:
        database.gate.clear()
        sharing = threads_in_loads(users)
        calls = [ThreadCall(lambda: users.get(7))]
        until(lambda: database.loads)
        calls += [ThreadCall(lambda: users.get(7)) for _ in range(3)]
        until(lambda: len(sharing) == 4)
        database.gate.set()
        for call in calls:
            with pytest.raises(ZeroDivisionError):
                call.result()
        database.versions[7] = 1
        assert (users.get(7), database.loads) == (1, [7, 7])


def test_interrupted_loader_is_replaced_by_a_waiting_thread(threads: quorate.Client, database: Database) -> None:
    def load(key: int) -> int:
        database.load(key)
        if len(database.loads) == 1:
            raise KeyboardInterrupt
        return 1

    with leased(threads, load) as users:
        database.gate.clear()
        first = ThreadCall(lambda: users.get(7))
        until(lambda: database.loads)
        sharing = threads_in_loads(users)
        second = ThreadCall(lambda: users.get(7))
        until(lambda: sharing)
        database.gate.set()
        with pytest.raises(KeyboardInterrupt):
            first.result()
        assert second.result() == 1


def test_tasks_share_a_load_that_no_canceled_caller_stops(threads: quorate.Client) -> None:
    async def main() -> None:
        gate, loads = asyncio.Event(), []

        async def load(key: int) -> object:
            loads.append(key)
            await gate.wait()
            return object()

        async with leased(quorate.aio.Client(threads._core), load) as users:
            gets = [asyncio.create_task(users.get(7)) for _ in range(5)]
            while not loads:
                await asyncio.sleep(0)
            gets[0].cancel()
            await asyncio.wait([gets[0]])
            gate.set()
            assert set(await asyncio.gather(*gets[1:])) == {await users.get(7)}
            assert loads == [7]

    asyncio.run(main())


def test_canceled_invalidation_still_takes_effect(threads: quorate.Client, other: quorate.Client) -> None:
    async def main() -> None:
        invalidation = asyncio.create_task(quorate.aio.Client(other._core).cache("users", str).invalidate(7))
        await asyncio.sleep(0)
        invalidation.cancel()

    with leased(threads, str) as users:
        users.get(7)
        asyncio.run(main())
        until(lambda: users.stats().size == 0)


def test_loader_that_gets_its_own_key_is_refused(client: Any) -> None:
    users = leased(client, lambda key: getattr(users, "_thing", users).get(key))
    with users, pytest.raises(Rejected, match="gets the key 7, which it is loading"):
        users.get(7)


def test_least_recently_used_value_makes_room(threads: quorate.Client, database: Database) -> None:
    with leased(threads, database.load, max_size=2, ttl=None) as users:
        for key in (1, 2, 1, 3, 1, 2):
            users.get(key)
        assert database.loads == [1, 2, 3, 2]
        assert users.stats() == quorate.CacheStats(hits=2, misses=4, evictions=2, size=2, is_leased=True)


def test_value_is_loaded_again_after_its_ttl(threads: quorate.Client) -> None:
    with leased(threads, lambda key: object(), ttl=0.02) as users:
        first = users.get(7)
        until(lambda: users.get(7) is not first)


def test_invalidation_names_the_wait_for_a_process_that_does_not_confirm(threads: quorate.Client) -> None:
    users = threads.cache("users", str)
    with threads.session(LEASE) as session:
        threads.put(".quorate/cache/users/m/silent", b"", session=session)
        users.invalidate(7, wait=False)
        with pytest.raises(RequestTimeout, match=r"committed, but not every process has confirmed it|timeout"):
            users.invalidate(7, timeout=0.2)
        waiting = ThreadCall(lambda: users.invalidate(7, timeout=60))
    waiting.result()


def test_foreign_or_deleted_slot_drops_all_values(threads: quorate.Client) -> None:
    with leased(threads, str) as users:
        for change in (lambda key: threads.put(key, b"by hand"), threads.delete):
            users.get(7)
            change(".quorate/cache/users/i/3")
            until(lambda: users.stats().size == 0)


@pytest.mark.native
def test_dropped_cache_ends_its_lease(threads: quorate.Client) -> None:
    caches = [threads.cache("users", str, lease=0.5)]
    until(lambda: caches[0].get(7) and caches[0].stats().is_leased)
    caches.clear()
    gc.collect()
    until(lambda: not threads.range(prefix=".quorate/cache/users/m/"))


@pytest.mark.filterwarnings("ignore:This process.*multi-threaded:DeprecationWarning")
def test_forked_child_has_its_own_values_and_lease(other: quorate.Client) -> None:
    with leased(other, lambda key: os.getpid()) as users:
        assert users.get(7) == os.getpid()
        if (child := os.fork()) == 0:
            try:
                is_own = users.get(7) == os.getpid()
                users.invalidate(7)
                users.close()
                os._exit(0 if is_own else 1)
            finally:
                os._exit(255)
        assert os.waitpid(child, 0)[1] == 0
        assert users.stats().size == 0


def test_full_store_takes_leases_and_invalidations() -> None:
    with quorate.local() as client:
        client.put("only", b"")
        client.set_limits(keys=1)
        with leased(client, lambda key: object()) as users:
            first = users.get(7)
            client.cache("users", str).invalidate(7)
            assert users.get(7) is not first


def test_closed_client_loads_each_time(one_node: Any, database: Database) -> None:
    with one_node.client() as client:
        users = leased(client.namespace("closed/"), database.load)
        users.get(7)
    assert (users.get(7), users.get(7), len(database.loads)) == (0, 0, 3)
    with pytest.raises(Rejected, match="closed"):
        users.invalidate(7)


async def coroutine_function(key: int) -> None:
    pass


@pytest.mark.parametrize(
    ("load", "options", "message"),
    [
        (None, {}, "invalid load None"),
        (lambda: None, {}, r"expected a function that takes \(key\)"),
        (coroutine_function, {}, "use quorate.aio"),
        (str, {"max_size": 0}, "invalid max_size 0"),
        (str, {"max_size": None}, "invalid max_size None"),
        (str, {"ttl": 0}, "invalid ttl 0"),
        (str, {"ttl": "10m"}, "invalid ttl '10m'"),
        (str, {"lease": True}, "invalid lease True"),
        (str, {"lease": float("inf")}, "invalid lease inf"),
    ],
)
def test_invalid_options_are_refused(threads: quorate.Client, load: Any, options: dict[str, Any], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        threads.cache("users", load, **options)


def test_invalid_keys_are_refused(threads: quorate.Client) -> None:
    users = threads.cache("users", str)
    for key in (None, True, 7.0, (7,), "k" * 4097, 10**5000):
        for call in (users.get, users.invalidate, lambda key: users.invalidate_many([7, key])):
            with pytest.raises(InvalidArgument, match=r"invalid key|key too long"):
                call(key)
    with pytest.raises(InvalidArgument, match=r"for one key, call invalidate\(\)"):
        users.invalidate_many("anna")
    with pytest.raises(TypeError, match="cannot pickle"):
        pickle.dumps(users)
    assert not threads.range()
