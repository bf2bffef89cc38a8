"""Mappings follow the settings in the cluster: consistent, typed, and always valid."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
import weakref
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import quorate
import quorate.aio
from node.clusters import until
from quorate import ConfigError, InvalidArgument, op
from quorate.mapping.follower import PrefixFollower
from quorate.store import commands
from quorate.testing import ProcessCluster

PATIENCE = 30.0


class Settings(msgspec.Struct):
    rate: float = 1.0
    debug: bool = False


def test_mapping_without_a_type_is_a_dictionary(client: Any) -> None:
    client.put("config/rate", b"100")
    client.put("configuration", b"another")
    settings = client.mapping("config")
    assert settings.value == {"rate": 100}
    assert settings.get("missing", 5) == 5
    client.put("config/name", b"\xef\xbb\xbfeu\r\n")
    assert until(lambda: settings.get("name") == "eu", PATIENCE)
    assert client.delete("config/rate")
    assert until(lambda: settings.value == {"name": "eu"}, PATIENCE)
    assert settings.revision
    settings.close()
    assert settings.get("name") == "eu"
    assert "closed" in repr(settings)


def test_mapping_reads_like_a_dictionary(threads: quorate.Client) -> None:
    threads.put_many({"config/a": b"1", "config/b": b"two"})
    with threads.mapping("config/") as settings:
        assert (settings["a"], list(settings), len(settings), "b" in settings) == (1, ["a", "b"], 2, True)
        assert dict(settings) == settings.value
        with pytest.raises(KeyError):
            settings["c"]


def test_mapping_with_a_type_is_an_object(client: Any) -> None:
    with client.mapping("config/", type=Settings) as settings:
        before = settings.value
        assert before == Settings()
        client.put("config/debug", b"yes")
        assert until(lambda: settings.value.debug, PATIENCE)
        assert before == Settings()


def test_last_valid_value_is_kept(client: Any, caplog: pytest.LogCaptureFixture) -> None:
    client.put("config/rate", b"2")
    with client.mapping("config/", type=Settings) as settings:
        client.put("config/rate", b"1,5")
        assert until(lambda: settings.errors, PATIENCE)
        assert "write 1.5 with a point" in str(settings.errors["config/rate"])
        assert settings.value == Settings(2.0)
        assert until(lambda: "config/rate" in caplog.text, PATIENCE)
        client.put("config/debug", b"on")
        assert until(lambda: settings.value == Settings(2.0, True), PATIENCE)
        client.put("config/rate", b"1.5")
        assert until(lambda: settings.value == Settings(1.5, True), PATIENCE)
        assert not settings.errors


def test_invalid_value_at_the_start_raises_an_error(client: Any) -> None:
    client.put("config/rate", b"fast")
    client.put("config/debug", b"maybe")
    with pytest.raises(ConfigError, match=r"config/debug is 'maybe'.*config/rate is 'fast'"):
        client.mapping("config/", type=Settings)
    with pytest.raises(InvalidArgument):
        client.mapping(5)


def test_mapping_yields_its_changes(client: Any) -> None:
    client.put("config/n", b"0")
    with client.mapping("config/") as settings:
        watch = settings.watch()
        assert watch.next() == {"n": 0}
        assert watch.next(0.0) is None
        client.put("config/n", b"1")
        assert watch.next(PATIENCE) == {"n": 1}
        watch.close()
        assert watch.next() is None
        last = settings.watch()
        settings.close()
        assert list(last) == [{"n": 1}]


def test_snapshots_are_consistent(threads: quorate.Client) -> None:
    """Two keys that are always written together always have equal values."""
    threads.put_many({"config/a": b"0", "config/b": b"0"})
    seen = []
    done = threading.Event()
    with threads.mapping("config/") as settings:
        end = settings.on_change(lambda old, new: (seen.append(new), new["a"] == 200 and done.set()))
        for number in range(1, 201):
            value = b"%d" % number
            threads.transaction().then(op.put("config/a", value), op.put("config/b", value)).commit()
            now = settings.value
            assert now["a"] == now["b"]
        assert done.wait(PATIENCE)
        end()
        threads.put("config/a", b"0")
        assert until(lambda: settings["a"] == 0, PATIENCE)
    assert all(snapshot["a"] == snapshot["b"] for snapshot in seen)
    assert [snapshot["a"] for snapshot in seen] == sorted({snapshot["a"] for snapshot in seen})


def test_callbacks_in_asyncio() -> None:
    async def example() -> None:
        reported: asyncio.Queue[Any] = asyncio.Queue()
        async with quorate.aio.local() as client, client.mapping("config/") as settings:

            async def tell(old: Any, new: Any) -> None:
                await reported.put((old, new))

            settings.on_change(tell)
            await client.put("config/n", b"1")
            assert await asyncio.wait_for(reported.get(), PATIENCE) == ({}, {"n": 1})
            later = asyncio.create_task(client.put("config/n", b"2"))
            async for value in settings.watch():
                if value == {"n": 2}:
                    break
            await later

    asyncio.run(example())


@pytest.mark.native
def test_settings_that_need_several_answers_are_read_completely(client: Any) -> None:
    values = {f"k{number}": "x" * 900_000 for number in range(6)}
    client.put_many({f"config/{key}": value.encode() for key, value in values.items()})
    with client.mapping("config/") as settings:
        assert settings.value == values


def test_dropped_mapping_stops_following(threads: quorate.Client) -> None:
    settings = threads.mapping("config/")
    follower = settings._settings.follower
    assert not follower.closed
    del settings
    gc.collect()
    assert follower.closed


def test_dropped_mapping_follows_as_long_as_it_has_callbacks(threads: quorate.Client) -> None:
    seen: list[Any] = []
    settings = threads.mapping("config/")
    follower, remove = settings._settings.follower, settings.on_change(lambda old, new: seen.append(new))
    del settings
    gc.collect()
    threads.put("config/n", b"1")
    assert until(lambda: seen == [{"n": 1}], PATIENCE)
    remove()
    del remove
    assert until(lambda: gc.collect() >= 0 and follower.closed, PATIENCE)


def test_closed_mapping_is_collected_although_it_had_callbacks(threads: quorate.Client) -> None:
    with threads.mapping("config/") as settings:
        settings.on_change(print)
    reference = weakref.ref(settings)
    del settings
    assert until(lambda: gc.collect() >= 0 and reference() is None, PATIENCE)


def test_changes_are_merged_for_a_slow_callback(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.recipes.ordered_calls.BACKLOG_MAX", 1)
    calls: list[tuple[int | None, int]] = []
    may_return = threading.Event()
    with threads.mapping("config/") as settings:
        settings.on_change(lambda old, new: (calls.append((old.get("n"), new["n"])), may_return.wait(PATIENCE)))
        with settings.watch() as updates:  # it hears of a change after the callback's backlog has
            updates.next()
            for number in range(4):
                threads.put("config/n", b"%d" % number)
                assert updates.next(PATIENCE) == {"n": number}
                assert until(lambda: calls, PATIENCE)
        may_return.set()
        assert until(lambda: calls[-1][1] == 3, PATIENCE)
    assert calls[0] == (None, 0)
    assert len(calls) < 4
    assert all(earlier[1] == later[0] for earlier, later in itertools.pairwise(calls))


def test_mapping_can_cover_a_whole_namespace(threads: quorate.Client) -> None:
    with threads.group("workers").join("w1"), threads.mapping("") as settings:
        threads.put("rate", b"1")
        assert until(lambda: settings.value == {"rate": 1}, PATIENCE)


@pytest.mark.slow
def test_mapping_survives_elections() -> None:
    with ProcessCluster() as cluster, cluster.client() as client, client.mapping("config/") as settings:
        for number in range(3):
            client.put("config/n", b"%d" % number, timeout=PATIENCE)
            assert until(lambda number=number: settings.get("n") == number, PATIENCE)
            cluster.kill(leader := cluster.leader())
            client.put("config/m", b"%d" % number, timeout=PATIENCE)
            assert until(lambda number=number: settings.get("m") == number, PATIENCE)
            cluster.restart(leader)


def test_closed_follower_ignores_a_read_that_was_under_way(threads: quorate.Client) -> None:
    subscriber = Mock()
    follower = PrefixFollower(threads._core, b"config/", Mock(), subscriber)
    reading = follower._read()
    answer = next(reading)
    follower.close()
    with pytest.raises(StopIteration):
        reading.send(answer.wait(PATIENCE))
    subscriber.apply.assert_not_called()


def test_mapping_is_read_again_after_its_history_was_compacted(monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.local() as client:
        backend, may_poll = client._core.backend, threading.Event()
        events = backend.events
        monkeypatch.setattr(backend, "events", lambda *arguments: may_poll.wait(PATIENCE) and events(*arguments))
        client.put_many({"config/changed": b"1", "config/deleted": b"1", "config/kept": b"1"})
        with client.mapping("config/") as settings:
            client.delete("config/deleted")
            client.put("config/changed", b"2")
            backend._engine().propose(commands.compact_history(client.put("other", b"")), PATIENCE).wait()
            may_poll.set()
            assert until(lambda: settings.value == {"changed": 2, "kept": 1}, PATIENCE)
            client.put("config/later", b"3")
            assert until(lambda: settings.get("later") == 3, PATIENCE)
