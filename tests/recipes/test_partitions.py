"""Partitions on a real node, for each kind of client. `pytest --over` runs these tests on another service."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import itertools
import pickle
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

import quorate
import quorate.aio
from api.faces import client_of
from polling import until
from quorate.backends import reply
from quorate.client.flow import run
from quorate.errors import InvalidArgument, LockLost, Rejected
from quorate.recipes.partitioning.inspection import partition_names, partitions_status
from quorate.ring import SlotMap
from recipes.consumers import Consumers, block, end_session_of, finish, rest
from recipes.waiting import ThreadCall

HOME = ".quorate/partitions/orders/"


@pytest.fixture
def one(client: Any) -> Iterator[Consumers]:
    with Consumers(client, 1) as consumers:
        yield consumers


@pytest.fixture
def twelve(client: Any) -> Iterator[Consumers]:
    with Consumers(client, 12) as consumers:
        yield consumers


def moved(before: dict[int, str], after: dict[int, str]) -> set[int]:
    return {number for number in before if before[number] != after[number]}


def test_joins_and_exits_stop_only_the_partitions_that_move(twelve: Consumers) -> None:
    members = {"a": twelve.join("a")}
    assert members["a"].owned == list(range(12))
    owners = twelve.settle("a")
    for name, moves in ("b", 6), ("c", 4), ("d", 3), ("e", 2), ("a", None), ("d", None):
        calls = len(twelve.calls)
        if moves is None:
            moves = len(members[name].owned)
            members.pop(name).close()
        else:
            members[name] = twelve.join(name)
        before, owners = owners, twelve.settle(*members)
        assert len(moved(before, owners)) == moves == len(twelve.calls) - calls
    twelve.check_one_owner()


def test_next_owner_begins_at_the_checkpoint_of_a_stopping_function(one: Consumers) -> None:
    async def work(partition: Any) -> None:
        await finish(partition.commit(b"first"))
        assert partition.checkpoint == b"first"
        await rest(partition)
        assert partition.held
        await finish(partition.commit(bytearray(b"last")))

    first = one.join("a", work)
    until(lambda: one.calls and one.calls[0].partition.checkpoint)
    one.join("b")
    first.close()
    one.settle("b")
    assert [call.checkpoint for call in one.calls] == [None, b"last"]
    assert not one.calls[0].partition.held
    one.check_one_owner()


def test_checkpoints_that_do_not_fit_into_one_answer_are_read_one_by_one(threads: quorate.Client) -> None:
    async def work(partition: Any) -> None:
        partition.commit(bytes([partition.number]) * 65_536)
        with pytest.raises(InvalidArgument, match="at most 65,536"):
            partition.commit(bytes(65_537))

    with Consumers(threads, 20) as consumers:
        with consumers.join("a", work):
            until(lambda: len(consumers.calls) == 20 and not consumers.running)
        consumers.join("b")
        consumers.settle("b")
        assert all(call.checkpoint == bytes([call.partition.number]) * 65_536 for call in consumers.running)


def test_move_waits_for_the_function_and_other_partitions_do_not(twelve: Consumers) -> None:
    gate = threading.Event()

    async def work(partition: Any) -> None:
        await rest(partition)
        if partition.number == 0:
            await block(gate)

    first = twelve.join("a", work, stop_seconds=600)
    second = twelve.join("b")
    twelve.settle("a", "b")
    closing = ThreadCall(first.close)
    until(lambda: second.owned == list(range(1, 12)))
    assert closing.waits
    assert first.owned == [0]
    gate.set()
    closing.result()
    twelve.settle("b")
    twelve.check_one_owner()


def test_function_that_ignores_stopping_is_left_behind_and_cannot_commit(
    client: Any, caplog: pytest.LogCaptureFixture
) -> None:
    gate, errors = threading.Event(), []

    async def work(partition: Any) -> None:
        try:
            await block(gate)
        finally:
            await block(gate)
            try:
                await finish(partition.commit(b"late"))
            except LockLost as error:
                errors.append(error)

    with Consumers(client, 2) as consumers:
        consumers.join("a", work, stop_seconds=0.05)
        consumers.settle("a")
        consumers.join("b")
        consumers.settle("a", "b")
        (former,) = consumers.calls[-1].rivals
        assert not former.partition.held
        gate.set()
        until(lambda: not [call for call in consumers.running if call.member == "a"])
        assert client.get(HOME + "checkpoint/1") is None
    assert former.was_canceled == consumers.is_asyncio
    assert [str(error) for error in errors] == [
        "this process does not own partition 1 of 'orders' any more: its function did not return within 0.05 s"
    ]
    assert "has not returned within 0.05 s" in caplog.text


def test_lost_session_stops_the_functions_and_the_member_joins_again(one: Consumers) -> None:
    gate = threading.Event()

    async def work(partition: Any) -> None:
        await (block(gate) if one.is_asyncio else rest(partition))

    partitions = one.join("a", work, lease=max(1.0, one.client.capabilities.ttl_range[0]))
    one.settle("a")
    end_session_of(partitions)
    until(lambda: len(one.calls) > 1 and one.calls[0].has_ended)
    gate.set()
    former, latest = one.calls[:2]
    assert former.partition.stopping
    assert not former.partition.held
    assert former.was_canceled == one.is_asyncio
    assert latest.partition.token > former.partition.token


@pytest.mark.parametrize("key", ["live/claim/0", "live/member/a"])
def test_member_recovers_from_the_deletion_of_its_keys(one: Consumers, key: str) -> None:
    one.join("a")
    one.settle("a")
    one.client.delete(HOME + key)
    until(lambda: len(one.calls) == 2 and one.calls[0].has_ended)
    assert one.calls[1].partition.token > one.calls[0].partition.token


def test_deleted_plan_is_written_again_without_a_move(twelve: Consumers) -> None:
    twelve.join("a"), twelve.join("b")
    owners, calls = twelve.settle("a", "b"), len(twelve.calls)
    twelve.client.delete(HOME + "live/plan")
    until(lambda: twelve.client.get(HOME + "live/plan"))
    twelve.join("c")
    assert len(moved(owners, twelve.settle("a", "b", "c"))) == 4 == len(twelve.calls) - calls


def test_function_that_raises_is_called_again_with_a_growing_pause(
    one: Consumers, caplog: pytest.LogCaptureFixture
) -> None:
    began = []

    async def work(partition: Any) -> None:
        began.append(time.monotonic())
        await finish(partition.commit(b"%d" % len(began)))
        if len(began) < 3:
            raise [OSError, asyncio.CancelledError][len(began) - 1]("no broker")

    partitions = one.join("a", work)
    until(lambda: len(one.calls) == 3 and not one.running)
    assert [call.checkpoint for call in one.calls] == [None, b"1", b"2"]
    assert all(
        later - earlier >= least for (earlier, later), least in zip(itertools.pairwise(began), (0.1, 0.2), strict=True)
    )
    assert caplog.text.count("the function of partition 0 of 'orders' raised an exception") == 2
    assert "OSError: no broker" in caplog.text
    assert partitions.owned == [0]  # a function that has returned keeps its partition
    assert len({call.partition.token for call in one.calls}) == 1


def test_partitions_wait_for_a_restart_and_go_back(twelve: Consumers) -> None:
    first, second = twelve.join("a"), twelve.join("b", wait_for_restart=600)
    owners = twelve.settle("a", "b")
    second.close()
    until(lambda: first.owners.count(None) == 6)
    assert len(first.owned) == 6
    twelve.join("b", wait_for_restart=600)
    assert twelve.settle("a", "b") == owners
    assert len(twelve.calls) == 12 + 6 + 6


def test_partitions_move_when_the_wait_for_a_restart_is_over(twelve: Consumers) -> None:
    twelve.join("a")
    second = twelve.join("b", wait_for_restart=0.3)
    twelve.settle("a", "b")
    began = time.monotonic()
    second.close()
    twelve.settle("a")
    assert time.monotonic() - began >= 0.3


def test_router_follows_the_owners_without_being_one(twelve: Consumers) -> None:
    with twelve.client.partitions("orders", 12) as router:
        assert (router.owner("user:42"), router.member, router.owned) == (None, None, [])
        members = {name: twelve.join(name, data=name.encode() * 3) for name in "ab"}
        owners = twelve.settle("a", "b")
        expected = [quorate.PartitionOwner(owners[number], owners[number].encode() * 3) for number in range(12)]
        until(lambda: router.owners == expected)
        slots = SlotMap(slots=12)
        for key in ["user:42", b"\xff", "grüße", *map(str, range(10))]:
            number = slots.slot(key)
            assert (router.number(key), router.owner(key)) == (number, expected[number])
            assert router.partition(key) is None
            assert [name for name in members if members[name].partition(key)] == [owners[number]]
        with pytest.raises(TypeError):
            router.owner(42)
        assert repr(router) == "<Partitions 'orders': 12, routing>"
        assert repr(members["a"]) == "<Partitions 'orders': 12, 6 owned as 'a'>"


def test_another_count_or_use_of_the_name_is_refused(twelve: Consumers) -> None:
    with twelve.client.partitions("orders", 8):
        with pytest.raises(Rejected, match="'orders' is a set of 8 partitions, not a set of 12 partitions"):
            twelve.join("a")
        with pytest.raises(Rejected, match="not a set of 9 partitions"):
            twelve.client.partitions("orders", 9)
        with pytest.raises(Rejected, match="not a counter"):
            twelve.client.counter("orders").increment()


def test_member_waits_for_its_name_and_is_then_refused(one: Consumers) -> None:
    first = one.join("a")
    with pytest.raises(Rejected, match="another process is the member 'a' of 'orders'"):
        one.join("a", timeout=1.0)
    successor = ThreadCall(lambda: one.join("a"))
    first.close()
    assert until(lambda: successor.result().owned) == [0]
    one.check_one_owner()


def test_plan_of_another_program_is_refused_and_kept(one: Consumers) -> None:
    one.client.put(HOME + "live/plan", b'{"format":2}')
    with pytest.raises(Rejected, match="which another program wrote"):
        one.join("a")
    assert [row.value for row in one.client.range(prefix=HOME)] == [b'{"format":2}']


def test_inspection_shows_members_owners_and_checkpoints(threads: quorate.Client) -> None:
    async def work(partition: Any) -> None:
        partition.commit(b"at %d" % partition.number)

    with Consumers(threads, 2, "a/b%") as consumers, threads.partitions("other", 1, lambda partition: None):
        consumers.join("a", work, data=b"here")
        with consumers.join("b", work, wait_for_restart=600) as second:
            until(lambda: second.owned and consumers.calls[-1].member == "b" and not consumers.running)
        assert run(partition_names(threads._core, 30)) == [b"a/b%", b"other"]
        assert run(partitions_status(threads._core, "missing", 30)) is None
        status = run(partitions_status(threads._core, "a/b%", 30, checkpoints=True))
        token = next(call.partition.token for call in consumers.calls if call.partition.number == 0)
    assert [tuple(vars(member).values()) for member in status.members] == [
        ("a", "active", b"here", (0,)),
        ("b", "absent", b"", (1,)),
    ]
    assert [tuple(vars(partition).values()) for partition in status.partitions] == [
        (0, "a", token, "a", b"at 0"),
        (1, None, 0, "b", b"at 1"),
    ]


async def coroutine_function(partition: Any) -> None:
    pass


@pytest.mark.parametrize(
    ("count", "function", "options", "message"),
    [
        (0, None, {}, "invalid count 0"),
        (4097, None, {}, "from 1 to 4096"),
        (True, None, {}, "invalid count True"),
        (4, "consume", {}, "expected a function that takes"),
        (4, lambda: None, {}, "expected a function that takes"),
        (4, coroutine_function, {}, "use quorate.aio"),
        (4, None, {"member": "a"}, "without a function is no member"),
        (4, print, {"member": ""}, "name"),
        (4, print, {"member": 7}, "invalid member 7"),
        (4, print, {"data": "text"}, "bytes"),
        (4, print, {"lease": 0}, "invalid lease 0"),
        (4, print, {"stop_seconds": -1}, "invalid stop_seconds -1"),
        (4, print, {"wait_for_restart": 5}, "pass member="),
        (4, print, {"member": "a", "wait_for_restart": float("nan")}, "invalid wait_for_restart nan"),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_written(
    threads: quorate.Client, count: Any, function: Any, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(InvalidArgument, match=message):
        threads.partitions("orders", count, function, **options)
    assert not threads.range(prefix=".quorate/")


def test_members_without_names_are_distinct_and_see_the_callers_context(threads: quorate.Client) -> None:
    variable, seen = contextvars.ContextVar("tenant"), []
    variable.set("shop")

    def consume(partition: quorate.Partition) -> None:
        seen.append(variable.get())

    with threads.partitions("orders", 2, consume) as first, threads.partitions("orders", 2, consume) as second:
        until(lambda: len(first.owned) == len(second.owned) == 1 and len(seen) > 1)
        assert first.member != second.member
        with pytest.raises(TypeError, match="cannot pickle"):
            pickle.dumps(first)
    assert set(seen) == {"shop"}


def test_dropped_router_stops_following_and_dropped_member_stays(threads: quorate.Client) -> None:
    router = threads.partitions("orders", 1)._table
    member = threads.partitions("orders", 1, lambda partition: partition.wait())._member
    gc.collect()
    assert router.is_closed
    assert member.tenures[0].held()


def test_function_may_close_its_own_partitions(one: Consumers) -> None:
    opened = threading.Event()

    async def work(partition: Any) -> None:
        await block(opened)
        await finish(getattr(partitions, "_thing", partitions).close())
        assert partition.stopping
        await finish(partition.commit(b"closed"))

    partitions = one.join("a", work, stop_seconds=600)
    one.settle("a")
    one.join("b")
    opened.set()
    one.settle("b")
    assert one.calls[-1].checkpoint == b"closed"


def commit_at_the_end(partition: quorate.Partition) -> None:
    partition.commit(b"begun")
    partition.wait()
    partition.commit(b"stopped")


def test_closing_the_client_lets_the_functions_finish(one_node: Any, threads: quorate.Client) -> None:
    with one_node.client() as other:
        other.namespace(threads._core.prefix).partitions("orders", 1, commit_at_the_end)
        until(lambda: threads.get(HOME + "checkpoint/0"))
    assert threads.get(HOME + "checkpoint/0").value == b"stopped"
    assert threads.get(HOME + "live/claim/0") is None


def test_stopping_the_node_lets_the_functions_finish_and_its_start_resumes_them(tmp_path: Any) -> None:
    checkpoints = []

    def consume(partition: quorate.Partition) -> None:
        checkpoints.append(partition.checkpoint)
        commit_at_the_end(partition)

    with quorate.Node("alone", data_dir=tmp_path) as node, node.client() as client:
        node.wait_ready(60)
        with client.partitions("orders", 1, consume):
            until(lambda: checkpoints)
            node.stop()
            node.start()
            until(lambda: len(checkpoints) == 2)
    assert checkpoints == [None, b"stopped"]


def test_end_of_the_event_loop_ends_the_member(threads: quorate.Client, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        await quorate.aio.Client(threads._core).partitions("orders", 2, rest)

    asyncio.run(main())
    assert [row.key for row in threads.range(prefix=HOME)] == [HOME.encode() + b"live/plan"]
    assert not caplog.records


def test_thread_that_waits_for_its_stop_does_not_poll(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[int] = []
    monkeypatch.setattr(reply, "SIGNAL_SECONDS", 0.001)
    monkeypatch.setattr(
        reply, "time", SimpleNamespace(monotonic=lambda: looks.append(threading.get_ident()) or time.monotonic())
    )
    counts = []

    def consume(partition: quorate.Partition) -> None:
        counts.append((partition.wait(0.1), looks.count(threading.get_ident())))

    with threads.partitions("orders", 1, consume):
        until(lambda: counts)
    ((is_stopping, count),) = counts
    assert not is_stopping
    assert count < 12


def test_full_store_lets_a_restarted_process_claim_its_partitions() -> None:
    with quorate.local() as client, Consumers(client, 12) as consumers:
        with consumers.join("a"):
            consumers.settle("a")
        client.put("ballast", bytes(4096))
        client.set_limits(store_bytes=1024, keys=1)
        consumers.join("a"), consumers.join("b")
        consumers.settle("a", "b")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # of the tasks that are left behind
def test_member_leaves_if_its_event_loop_is_closed_without_a_shutdown(
    threads: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        await quorate.aio.Client(threads._core).partitions("orders", 2, rest, stop_seconds=0)

    monkeypatch.setattr("quorate.recipes.partitioning.member.CHECK_SECONDS", 0.01)
    loop = asyncio.new_event_loop()
    loop.run_until_complete(main())
    loop.close()
    until(lambda: [row.key for row in threads.range(prefix=HOME)] == [HOME.encode() + b"live/plan"])
    gc.collect()


@pytest.mark.slow
def test_the_most_partitions_are_shared_by_three_members(one_node: Any) -> None:
    begun = []

    async def work(partition: Any) -> None:
        begun.append(partition.number)
        await partition.wait()

    with client_of(one_node, "remote", "asyncio") as client, contextlib.ExitStack() as stack:
        members = []
        for calls in 4096, 4096 + 2048, 4096 + 2048 + 1365:
            members.append(stack.enter_context(client.partitions("most", 4096, work, lease=30)))
            until(lambda: len(begun) == calls)  # noqa: B023
        assert sorted(len(member.owned) for member in members) == [1365, 1365, 1366]
