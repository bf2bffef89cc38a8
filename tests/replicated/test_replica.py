"""Calls, reads, bad commands and versions."""

from __future__ import annotations

import asyncio
import copy
import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

import quorate
import quorate.aio
from polling import until
from quorate import InvalidArgument, Rejected, ReplicaStopped
from quorate.client.flow import Pause
from quorate.replicated import records, sender, storage
from replicated.objects import Journal, PricedStock, Stock, compact, hooks, latest, stored


def test_call_is_applied_here_when_it_returns_and_reaches_other_replicas(client: Any) -> None:
    with client.replicated("stock", Stock) as one, client.replicated("stock", Stock) as other:
        indexes: list[int] = []
        other.on_change(indexes.append)
        assert one.call(Stock.add, "pen", 5) == 5
        with one.read() as stock:
            assert (stock.counts, one.index, one.stale) == ({"pen": 5}, 1, False)
        assert other.submit(Stock.add, item="pen").result() == 6
        until(lambda: indexes in ([2], [1, 2]))
        assert repr(other) == "<Replica 'stock', following, index 2>"
    assert one.stale
    with pytest.raises(Rejected, match="is closed"):
        one.call(Stock.add, "pen")


def test_class_with_apply_counts_its_own_indexes_across_snapshots(client: Any) -> None:
    for number in (1, 2, 3):
        with client.replicated("stock", Journal, log_bytes=1) as replica:
            assert replica.propose(b"line") == number
    with replica.read() as journal:
        assert journal.lines == [[1, "line"], [2, "line"], [3, "line"]]
    with pytest.raises(Rejected, match="use the class that created"):
        client.replicated("stock", Stock)


def test_concurrent_commands_are_applied_once_and_in_one_order(threads: quorate.Client) -> None:
    replicas = [threads.replicated("stock", Stock, log_bytes=2000, timeout=60) for _ in range(3)]

    def work(worker: int) -> list[int]:
        replica = replicas[worker % 3]
        places = [replica.call(Stock.note, f"{worker} {number}") for number in range(50)]
        futures = [replica.submit(Stock.note, f"{worker} {number}") for number in range(50, 500)]
        return places + [future.result() for future in futures]

    with ThreadPoolExecutor(6) as pool:
        results = list(pool.map(work, range(6)))
    notes = stored(threads).notes
    assert len(notes) == 3000
    assert all(latest(replica).notes == notes for replica in replicas)
    for worker, places in enumerate(results):
        assert places == sorted(places)
        assert [notes[place - 1] for place in places] == [f"{worker} {number}" for number in range(500)]


def test_arguments_and_results_are_copies(client: Any) -> None:
    with client.replicated("stock", Stock) as replica:
        argument = ["a"]
        result = replica.call(Stock.replace_notes, argument, last="b")
        assert replica.call(Stock.note, "c") == 3
        assert (argument, result) == (["a"], ["a", "b"])


def test_exception_goes_to_the_caller_and_earlier_changes_stay(client: Any) -> None:
    with client.replicated("stock", Stock) as one, client.replicated("stock", Stock) as other:
        with pytest.raises(KeyError, match="on purpose"):
            one.call(Stock.fail, "KeyError")
        with pytest.raises((StopIteration, RuntimeError)):  # a coroutine cannot raise the first
            one.call(Stock.fail, "StopIteration")
        assert other.call(Stock.add, "failures", 0) == one.call(Stock.add, "failures", 0) == 2


def test_invalid_call_is_not_stored(threads: quorate.Client) -> None:
    with threads.replicated("stock", Stock) as replica:
        for arguments in [(), ("pen", "5"), ("pen", 1, 2), (object(),), ("pen", 1 << 70), ("\ud800",)]:
            with pytest.raises(InvalidArgument, match="invalid arguments for add"):
                replica.call(Stock.add, *arguments)
        for method in (PricedStock.price, "add", Stock().add):
            with pytest.raises(InvalidArgument, match=r"Stock\.add, "):
                replica.call(method)
        with pytest.raises(InvalidArgument, match="use call"):
            replica.propose(b"nonsense")
        with pytest.raises(quorate.LimitExceeded):
            replica.call(Stock.note, "x" * (2 << 20))
        assert (replica.call(Stock.add, "pen"), replica.index) == (1, 1)


def test_unsuitable_class_is_refused(threads: quorate.Client) -> None:
    class Plain:
        add = Stock.add

    @dataclass
    class NoDefault(Plain):
        count: int

    class Variadic(Stock):
        @quorate.command
        def many(self, *items: str) -> None: ...

    for cls in (Plain, NoDefault, Variadic, dict, Stock()):
        with pytest.raises(InvalidArgument, match="cannot replicate"):
            threads.replicated("stock", cls)
    with pytest.raises(InvalidArgument, match="plain method"):
        quorate.command(asyncio.sleep)
    assert threads.count() == 0


@pytest.mark.parametrize("kind", ["MemoryError", "RecursionError", "KeyboardInterrupt", "SystemExit"])
def test_error_of_the_process_stops_the_replica(client: Any, kind: str) -> None:
    with client.replicated("stock", Stock) as replica:
        with pytest.raises(ReplicaStopped, match=f"command 1 raised {kind}"):
            replica.call(Stock.fail, kind)
        with pytest.raises(ReplicaStopped), replica.read():
            pass
        assert (replica.stale, replica.index) == (True, 0)


def test_replica_never_skips_an_unknown_command(threads: quorate.Client) -> None:
    class Careless(Stock):
        @quorate.command
        def clear(self) -> None: ...

    with threads.replicated("stock", Stock) as old, threads.replicated("stock", Careless) as new:
        new.call(Careless.clear)
        new.call(Stock.add, "pen")
        with pytest.raises(ReplicaStopped, match=r"cannot decode.*clear"):
            latest(old)
        assert old.index == 0
    compact(threads, Careless)
    with pytest.raises(ReplicaStopped, match=r"lacks commands.*clear"):
        stored(threads)

    with threads.replicated("stock", Careless, version=2, log_bytes=1) as last:
        last.upgrade(2)  # after which a class may drop the commands that are no longer used
        until(lambda: not threads.count(prefix=".quorate/replicated/stock/live/log/"))
    assert stored(threads, PricedStock).counts == {"pen": 1}


def test_new_parameter_has_its_default_in_old_commands_and_stops_old_code(threads: quorate.Client) -> None:
    class Wider(Stock):
        @quorate.command
        def note(self, text: str, times: int = 1) -> int:
            return super().note(text * times)

    threads.replicated("stock", Stock).call(Stock.note, "a")
    threads.replicated("stock", Wider).call(Wider.note, "b", 2)
    assert stored(threads, Wider).notes == ["a", "bb"]
    with pytest.raises(ReplicaStopped, match=r"command 2.*cannot decode"):
        stored(threads)


def test_rolling_deployment_adds_a_command_and_a_field(
    threads: quorate.Client, caplog: pytest.LogCaptureFixture
) -> None:
    with threads.replicated("stock", Stock) as old, threads.replicated("stock", PricedStock) as new:
        for writer, loader in ((Stock, PricedStock), (PricedStock, Stock)):
            assert old.call(Stock.add, "pen") + 1 == new.call(Stock.add, "pen")
            compact(threads, writer)
            assert stored(threads, loader).counts == latest(old).counts
        with pytest.raises(Rejected, match=r"call replica.upgrade\(2\)"):
            new.call(PricedStock.price, "pen", 99)
        with pytest.raises(InvalidArgument, match="this code has version 1"):
            old.upgrade(2)
        assert not [record for record in caplog.records if record.name == "quorate.replicated"]

        with threads.replicated("stock", PricedStock) as deployer:
            deployer.upgrade(2)
            deployer.upgrade(1)
            new.call(PricedStock.price, "pen", 150)
        assert (new.version, new.index) == (2, 5)
        with pytest.raises(ReplicaStopped, match="upgraded to version 2"):
            latest(old)
    compact(threads, PricedStock)
    with pytest.raises(ReplicaStopped, match="upgraded to version 2"):
        stored(threads)
    assert stored(threads, PricedStock) == PricedStock({"pen": 4}, prices={"pen": 150})


def test_wait_inside_a_read_or_a_command_raises(threads: quorate.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with threads.replicated("stock", Stock) as replica, threads.replicated("stock", Stock) as other:
        for wait in (lambda: replica.call(Stock.add, "pen"), lambda: latest(replica), replica.delete):
            with replica.read(), replica.read(), pytest.raises(Rejected, match="inside its read"):
                wait()
            monkeypatch.setitem(hooks, "wait", wait)
            with pytest.raises(Rejected, match="inside a command"):
                replica.call(Stock.run, "wait")
        assert latest(other).counts == {"begun": 3}
        with replica.read(), ThreadPoolExecutor(1) as pool, pytest.raises(Rejected, match="inside its read"):
            pool.submit(replica.submit, Stock.add, "pen").result().result()


def test_held_replica_delays_nobody_and_its_calls_time_out(threads: quorate.Client) -> None:
    with threads.replicated("stock", Stock, timeout=1) as slow, threads.replicated("stock", Stock) as other:
        with slow.read() as stock, ThreadPoolExecutor(1) as pool:
            with pytest.raises(quorate.RequestTimeout):
                pool.submit(slow.call, Stock.add, "pen").result()
            assert (other.call(Stock.add, "pen"), stock.counts) == (2, {})
        until(lambda: slow.index == 2)


def test_slow_callback_gets_the_latest_index_and_holds_up_nothing(threads: quorate.Client) -> None:
    indexes, may_return = [], threading.Event()
    with threads.replicated("stock", Stock) as replica:
        replica.on_change(lambda index: (indexes.append(index), may_return.wait(60)))
        replica.on_change(indexes.append)()
        for _ in range(10):
            replica.call(Stock.add, "pen")
            until(lambda: indexes)
        may_return.set()
        until(lambda: indexes == [1, 10])


def test_slow_coroutine_gets_the_latest_index_and_never_overlaps() -> None:
    async def main() -> None:
        indexes, may_return = asyncio.Queue[int](), asyncio.Event()

        async def report(index: int) -> None:
            indexes.put_nowait(index)
            await may_return.wait()

        async with quorate.aio.local() as client, client.replicated("stock", Stock) as replica:
            replica.on_change(report)
            await replica.call(Stock.add, "pen")
            assert await indexes.get() == 1
            for _ in range(9):
                await replica.call(Stock.add, "pen")
            may_return.set()
            assert await indexes.get() == 10

    asyncio.run(main())


def test_dropped_replica_follows_until_its_client_is_closed() -> None:
    indexes: list[int] = []
    with quorate.local() as client:
        client.replicated("dropped", Stock).on_change(indexes.append)
        gc.collect()
        replica = client.replicated("dropped", Stock)
        replica.call(Stock.add, "pen")
        until(lambda: indexes)
    until(lambda: not any("'dropped'" in thread.name for thread in threading.enumerate()))
    assert replica.stale


def test_delete_removes_all_keys_and_stops_other_replicas(client: Any) -> None:
    with client.replicated("stock", Stock, log_bytes=300) as one, client.replicated("stock", Stock) as other:
        for _ in range(10):
            one.call(Stock.add, "pen")
        one.delete()
        assert client.count() == 0
        with client.replicated("stock", Stock) as new:
            with pytest.raises(ReplicaStopped, match="was deleted"):
                other.call(Stock.add, "pen")
            other.delete()  # this concerns only the former object
            assert new.call(Stock.add, "pen") == 1


class Total(msgspec.Struct):
    value: int = 0

    @quorate.command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


def test_task_that_reads_holds_up_commands_but_not_other_tasks() -> None:
    async def main() -> None:
        async with quorate.aio.local() as client, client.replicated("total", Total, timeout=60) as replica:
            other = await client.replicated("total", Total)
            async with replica.read() as total:
                with pytest.raises(Rejected, match="inside its read"):
                    await replica.call(Total.add, 1)
                call = asyncio.create_task(replica.call(Total.add, 1))
                while await other.call(Total.add, 0) == 0:
                    pass
                assert (total.value, call.done()) == (0, False)
            assert await call == 1
            await other.call(Total.add, 1)
            async with replica.read(consistency="linearizable") as total:
                assert total.value == 2
            with pytest.raises(InvalidArgument, match="async with"), replica.read(consistency="linearizable"):
                pass

    asyncio.run(main())


def test_linearizable_read_waits_for_all_pages_of_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    poll, followers = storage.Storage.poll, []

    def poll_one_entry(self: storage.Storage, after: int, seconds: float) -> Any:
        page = yield from poll(self, after, seconds)
        if not followers or self is not followers[0].storage:
            return page
        yield Pause(0.005)  # a reader that the last page has woken goes first
        while not followers[0]._waiters:
            yield Pause(0.005)
        entries = [record for record in page.records if record.key.startswith(records.LOG)]
        return storage.Page(entries[:1], entries[0].revision, page.entries - len(entries) + 1) if entries else page

    async def main() -> None:
        async with quorate.aio.local() as client, client.replicated("total", Total, timeout=60) as writer:
            reader = await client.replicated("total", Total, timeout=60)
            followers.append(reader._follower)
            for _ in range(10):
                await writer.call(Total.add, 1)
            assert reader.index == 0
            async with reader, reader.read(consistency="linearizable") as total:
                assert total.value == 10

    monkeypatch.setattr(storage.Storage, "poll", poll_one_entry)
    asyncio.run(main())


def test_command_is_called_directly_only_on_a_plain_instance_or_by_a_command(client: Any) -> None:
    with client.replicated("stock", Stock, timeout=60) as replica, pytest.raises(KeyError):
        replica.call(Stock.fail, "KeyError")  # which calls add()
    for _ in ("from the log", "from a snapshot"):
        with client.replicated("stock", Stock, timeout=60) as replica:
            with replica.read() as stock:
                with pytest.raises(Rejected, match=r"use replica.call\(Stock.add"):
                    stock.add("pen", 100)
                assert Stock().add("pen") == copy.deepcopy(stock).add("pen") == 1
            with pytest.raises(Rejected, match="directly"):
                Stock.add(stock, "pen")
        assert stock.counts == {"failures": 1}
        compact(client)


def test_reader_may_await_another_task_that_reads() -> None:
    async def main() -> None:
        async def read() -> int:
            async with replica.read() as total:
                return total.value

        async with quorate.aio.local() as client, client.replicated("total", Total, timeout=60) as replica:
            call = replica.submit(Total.add, 1)
            async with replica.read():
                while replica._host.gate.on_idle is None:  # until the command waits for this block
                    await client.count()
                assert await asyncio.wait_for(asyncio.gather(read(), read()), 20) == [0, 0]
            assert await call == 1

    asyncio.run(main())


def test_commands_of_one_pass_share_a_key_and_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "BATCHES_MAX", 2)
    monkeypatch.setattr(sender, "BATCH_SECONDS", 60.0)

    async def main() -> None:
        async with quorate.aio.local() as client:
            async with client.replicated("stock", Stock, timeout=60) as replica:
                futures = [replica.submit(Stock.note, "x" * 20_000) for _ in range(6)]
                with pytest.raises(quorate.Overloaded):
                    replica.submit(Stock.note, "x" * 20_000)
                futures.pop(0).cancel()
            assert [future.result() for future in futures] == [2, 3, 4, 5, 6]
            assert await client.count(prefix=".quorate/replicated/stock/live/log/") == 2

    asyncio.run(main())


def test_only_a_class_with_commands_needs_msgspec(pytestconfig: pytest.Config) -> None:
    program = """
import sys
sys.modules["msgspec"] = None
import quorate
assert "quorate.replicated" not in sys.modules
import quorate.aio
from replicated.objects import Journal, Stock
with quorate.local() as client:
    print(client.replicated("journal", Journal).propose(b"line"))
    client.replicated("stock", Stock)
"""
    folder = pytestconfig.rootpath / "tests"
    result = subprocess.run([sys.executable, "-c", program], cwd=folder, capture_output=True, text=True, timeout=100)
    assert result.stdout == "1\n", result.stderr
    assert result.stderr.endswith("pip install msgspec\n")
