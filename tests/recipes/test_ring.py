"""Live rings of groups: always complete, equal for all clients, and with exact changes."""

from __future__ import annotations

import asyncio
import gc
import threading
from typing import Any

import pytest

import quorate
import quorate.aio
from node.clusters import until
from quorate import EmptyRing, InvalidArgument, Rejected
from quorate.recipes.group_view import encode_member
from quorate.ring import Member, Ring
from quorate.store import commands


def names(live: Any) -> list[str]:
    return sorted(live.ring)


def test_live_ring_follows_its_group(client: Any) -> None:
    group = client.group("cache")
    first = group.join("c1", zone="east")
    live = client.ring("cache")
    assert live.ring == Ring([Member("c1", 1.0, "east")])
    assert live.ring["k"] == "c1"
    second = group.join("c2", weight=2.0, zone="west")
    assert until(lambda: names(live) == ["c1", "c2"], 20)
    expected = Ring([Member("c1", 1.0, "east"), Member("c2", 2.0, "west")])
    assert live.ring == expected
    assert live.ring.fingerprint == expected.fingerprint
    assert live.nodes("k", 2, zones=True) == expected.nodes("k", 2, zones=True)
    assert live.epoch == live.ring.epoch == group.members()[1].joined
    # The data of a member does not affect the ring.
    before = live.ring
    first.update(b"data")
    second.update(weight=1.0)
    assert until(lambda: live.ring.member("c2").weight == 1.0, 20)
    assert before.member("c2").weight == 2.0
    assert live.epoch == group.members()[1].changed
    second.leave()
    assert until(lambda: names(live) == ["c1"], 20)
    assert "of the group 'cache': 1 members, epoch" in repr(live)
    live.close()
    live.close()
    first.leave()
    assert names(live) == ["c1"]
    assert "closed" in repr(live)


def test_live_ring_has_the_lookups_of_a_ring(threads: quorate.Client) -> None:
    group = threads.group("cache")
    with threads.ring("cache") as live:
        assert live
        assert len(live) == 0
        with pytest.raises(EmptyRing):
            live["k"]
        members = [group.join(f"c{number}") for number in range(5)]
        assert until(lambda: len(live) == 5, 20)
        assert "c3" in live
        assert [live[f"k{number}"] for number in range(100)] == [live.ring[f"k{number}"] for number in range(100)]
        assert live.age < 60
        assert all(member.held for member in members)


def test_rings_of_the_same_epoch_are_equal(one_node: quorate.Node, threads: quorate.Client) -> None:
    group = threads.group("cache")
    kept = [group.join(f"c{number}") for number in range(4)]
    with one_node.client() as other, threads.ring("cache") as one:
        kept.pop().leave()
        inside = other.namespace(threads._core.prefix)
        with inside.ring("cache") as two:
            assert until(lambda: one.ring == two.ring, 20)
            kept.append(group.join("last"))
            assert until(lambda: one.epoch == two.epoch == group.members()[-1].joined, 20)
            assert one.ring.fingerprint == two.ring.fingerprint
            assert one.ring.to_bytes() == two.ring.to_bytes()
            assert one.ring.epoch == two.ring.epoch


def test_changes_are_reported_with_their_moves(client: Any) -> None:
    group = client.group("cache")
    group.join("c1")
    live = client.ring("cache")
    reported: list[tuple[Ring, Ring, list[Any]]] = []
    end = live.on_change(lambda *change: reported.append(change))
    live.on_change(lambda *change: 1 / 0)  # this error is logged and does not affect other callbacks
    second = group.join("c2")
    assert until(lambda: len(reported) == 1, 20)
    second.leave()
    assert until(lambda: len(reported) == 2, 20)
    for old, new, moves in reported:
        assert moves == old.diff(new)
        assert old.epoch < new.epoch
    assert reported[0][1] is reported[1][0]
    assert all(move.source == "c1" and move.target == "c2" for move in reported[0][2])
    assert all(move.source == "c2" and move.target == "c1" for move in reported[1][2])
    end()
    end()
    group.join("c3")
    assert until(lambda: len(live.ring) == 2, 20)
    assert len(reported) == 2
    live.close()


def test_ring_is_replaced_in_the_thread_of_the_callbacks(
    threads: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program that sees the new ring gets the callback at the same time, within microseconds."""
    steps: list[tuple[str, int]] = []
    busy = threading.Event()
    with threads.ring("cache") as live:
        show = live._follower.show
        monkeypatch.setattr(
            live._follower, "show", lambda ring: (steps.append(("shown", threading.get_ident())), show(ring))
        )

        def changed(*_: object) -> None:
            steps.append(("called", threading.get_ident()))
            busy.wait(60)

        live.on_change(changed)
        with threads.group("cache").join("c1"):
            assert until(lambda: len(steps) == 2, 60)
            assert [step for step, _ in steps] == ["shown", "called"]
            with threads.group("cache").join("c2"):
                assert until(lambda: len(live) == 2, 60), "a busy callback delayed the new ring"
                busy.set()


def test_asyncio_callbacks_run_in_the_event_loop(one_node: quorate.Node) -> None:
    async def body() -> None:
        async with quorate.aio.Client(one_node.client()._core) as whole:
            client = whole.namespace("async-ring/")
            reported: asyncio.Queue[Any] = asyncio.Queue()

            async def changed(old: Ring, new: Ring, moves: list[Any]) -> None:
                await reported.put((threading.current_thread(), len(new)))

            async with client.ring("cache") as live, client.group("cache").join("c1"):
                live.on_change(changed)
                async with client.group("cache").join("c2"):
                    while (await asyncio.wait_for(reported.get(), 30)) != (threading.current_thread(), 2):
                        pass
                    assert live["k"] in ("c1", "c2")

    asyncio.run(body())


def test_different_ring_settings_are_rejected(client: Any) -> None:
    live = client.ring("cache", vnodes=40, seed=7)
    assert (live.ring.vnodes, live.ring.seed) == (40, 7)
    with pytest.raises(Rejected, match=r"vnodes=40 seed=7, not vnodes=160 seed=0"):
        client.ring("cache")
    live.close()
    with pytest.raises(InvalidArgument, match="vnodes"):
        client.ring("cache", vnodes=0)
    with pytest.raises(InvalidArgument, match="expected 1 to 512"):
        client.ring("")
    client.counter("n").increment()
    with pytest.raises(Rejected, match="'n' is a counter, not a group"):
        client.ring("n")


@pytest.mark.native
def test_ring_is_read_again_after_its_history_was_compacted(threads: quorate.Client) -> None:
    group = threads.group("cache")
    kept = [group.join(f"c{number}") for number in range(3)]
    with threads.ring("cache") as live:
        follower = live._follower
        assert follower._task is not None
        follower._task.cancel()
        assert until(lambda: follower._task.done, 20)  # type: ignore[union-attr]
        kept.pop().leave()
        kept.append(group.join("new"))
        last = threads.put("k", b"")
        threads._core.backend._engine().propose(commands.compact_history(last), 20.0).wait()
        follower._task = threads._core.backend.background.start(follower.follow())
        assert until(lambda: names(live) == ["c0", "c1", "new"], 20)
        assert live.epoch >= last


def test_member_that_no_ring_accepts_is_left_out(threads: quorate.Client) -> None:
    group = threads.group("cache")
    group.join("c1")
    threads.put(".quorate/group/cache/m/" + "n" * 300, b"by hand")
    threads.put(".quorate/group/cache/m/heavy", b'{"weight":-1,"zone":null,"token":""}\n')
    with threads.ring("cache") as live:
        assert names(live) == ["c1"]


def test_single_change_does_not_rebuild_the_ring(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first ring of many members is built from all of them."""

    def put(number: int, weight: float = 1.0, zone: str | None = None) -> None:
        threads.put(f".quorate/group/cache/m/c{number:02d}", encode_member(b"t", b"", weight, zone))

    for number in range(80):
        put(number)
    with threads.ring("cache") as live:
        expected = {f"c{number:02d}": Member(f"c{number:02d}") for number in range(80)}
        monkeypatch.setattr(type(live._follower), "_build", lambda self: pytest.fail("the ring was rebuilt"))

        def follows(number: int, member: Member | None) -> None:
            expected.pop(f"c{number:02d}", None)
            if member is not None:
                expected[member.name] = member
            assert until(lambda: live.ring == Ring(expected.values()), 20)

        put(17, weight=2.5)
        follows(17, Member("c17", 2.5))
        put(17, weight=0.5, zone="east")
        follows(17, Member("c17", 0.5, "east"))
        threads.delete(".quorate/group/cache/m/c30")
        follows(30, None)
        put(90)
        follows(90, Member("c90"))
        put(90, weight=-1.0)  # not a weight
        follows(90, None)
        assert live.epoch == live._follower.view.last_change


@pytest.mark.parametrize("others", [1, 40])
def test_no_weight_breaks_the_readers(threads: quorate.Client, others: int) -> None:
    for number in range(others):
        threads.put(f".quorate/group/cache/m/c{number}", encode_member(b"1", b"", 1.0, None))
    with threads.ring("cache") as live:
        before = live.ring
        with threads.group("cache").join("huge", weight=200_000) as huge, threads.ring("cache") as later:
            assert until(lambda: "huge" in live, 20)
            assert live.ring == later.ring
            assert live.ring.member("huge").weight == 200_000 * live.ring.member("c0").weight
            huge.update(weight=2)
            assert until(lambda: live.ring == later.ring == before.add("huge", weight=2), 20)


def test_odd_records_of_other_programs_break_no_reader(threads: quorate.Client) -> None:
    values = {" padded": encode_member(b"1", b"", 1.0, "east\n"), "deep": 100_000 * b"["}
    values["long"] = b'{"token":"","zone":null,"weight":%d}' % 10**400
    with threads.ring("cache") as live:
        for name, value in values.items():
            threads.put(f".quorate/group/cache/m/{name}", value)
        assert until(lambda: names(live) == sorted(values), 20)


def test_dropped_ring_stops_following(threads: quorate.Client) -> None:
    live = threads.ring("cache")
    follower = live._follower
    del live
    gc.collect()
    assert follower.closed


def test_readers_always_see_a_complete_ring(threads: quorate.Client) -> None:
    """Threads look up keys while members join and leave. Each answer belongs to one complete ring."""
    group = threads.group("cache")
    group.join("c0")
    stop = threading.Event()
    wrong: list[Any] = []
    with threads.ring("cache") as live:

        def read() -> None:
            while not stop.is_set():
                ring = live.ring
                if ring["k"] != Ring(ring.members)["k"]:
                    wrong.append(ring)
                live["k"]

        readers = [threading.Thread(target=read) for _ in range(2)]
        for reader in readers:
            reader.start()
        for number in range(10):
            with group.join(f"c{number + 1}"):
                pass
        stop.set()
        for reader in readers:
            reader.join(30)
        assert not wrong
        assert until(lambda: names(live) == ["c0"], 20)


def test_closed_ring_ignores_a_change_that_arrives_before_its_task_is_cancelled(client: Any, monkeypatch: Any) -> None:
    member = client.group("cache").join("c1")
    live = client.ring("cache")
    follower = live._follower
    task = follower._task
    other = client.group("cache").join("c2")
    assert until(lambda: names(live) == ["c1", "c2"], 20)
    monkeypatch.setattr(follower, "_task", None)  # as if the background thread had not seen the cancellation yet
    live.close()
    member.leave()
    assert until(lambda: task.done, 20)
    assert names(live) == ["c1", "c2"]
    other.leave()
