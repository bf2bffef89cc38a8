"""The first worker that declares a task turns its keys into rows."""

import asyncio
import contextlib
import itertools
import time

import msgspec
import pytest

import quorate.aio
import quorate.app as q
from app.admin.conftest import Shell, database, on_every_store, shell, store
from app.support.event_loop import in_event_loop
from app.support.fault_rig import PATIENCE, until
from app.support.old_tasks import (
    SHARDED,
    SLOTS,
    encode,
    enqueue_as_old_caller,
    old_run,
    old_start,
    store_old_app,
    timed,
)
from app.support.stored_rows import rows
from quorate.app.core._core import encode_head
from quorate.app.core.records.head import ERASED, Head, Result
from quorate.app.core.records.messages import Receipt, StoredMessage, pair_name
from quorate.app.core.records.runs import END, Error, JournalEntry, Repair
from quorate.app.core.records.slots import Declaration
from quorate.app.core.records.tasks import TASK
from quorate.app.core.records.wire import STEP
from quorate.app.door import enqueued, entrance
from quorate.app.door.incoming import RELAY
from quorate.app.door.old_tasks import receipt_of
from quorate.app.state.store import Address, Row
from quorate.app.stores.binding import RECORD, StoreRecord, open_store
from quorate.app.stores.cluster import ClusterRows, ClusterStore
from quorate.app.tasks.row import ParentRun
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.app.workflows.journal.records import Parent, compute_step_id
from quorate.errors import ConfigError

__all__ = ["database", "shell", "store"]

LATER = time.time() + 86_400
FAILURE = Error("StepFailed", "job failed", "OSError", "old", position=1)
PAIR = pair_name(Address("Shop", 0, b"s"), "job", b"erased", "", 0)
DECLARATIONS = {"job": SHARDED, "other": SHARDED, "Shop": SHARDED, RELAY: Declaration("singleton")}


class Killed(Exception):
    pass


class Mill:
    def __init__(self, *names):
        self.app, self.attempts = q.App("mill"), []

        async def work(text: str) -> str:
            self.attempts.append((text, q.step_id(), q.attempt()))
            return f"new {text}"

        self.job, *_ = [self.app.task(name=name)(work) for name in names or ["job"]]
        self.programs = {name: self.app.definitions[name].cls.__quorate_program__ for name in names or ["job"]}

    def input(self, text):
        program = next(iter(self.programs.values()))
        return program.encode(self.job.input(text), program.input_type, "the input")

    def begun(self):
        return sorted(text for text, *_ in self.attempts)

    async def result(self, id):
        return await self.job.at(id, timeout=PATIENCE).result(timeout=PATIENCE)


def step(**fields):
    return JournalEntry("step", "job", 1.0, **fields)


def end(value=b"", error=None):
    return JournalEntry("end", END, 2.0, ended=2.0, value=value, error=error)


def old_rows(mill):
    """Return a run in each state, and all else that a task or its relay could have."""

    def run(id, **fields):
        return old_run("job", id, mill.input(id), **fields)

    def relayed(kind, number, id, **fields):
        start = StoredMessage(
            f"m{number}", "job", id.encode(), "", "start_with", old_start(mill.input(id)), 1.0, **fields
        )
        slot, due = (0, 0.0) if kind == "message" else (None, None)
        return Row(RELAY, b"", kind, slot, b"%032x%016x" % (number, 1), start.encode(), due)

    executing = {"stage": "executing", "ticket": 0, "is_waiting": False}
    repairs = (Repair(1.0, "failed"),)
    failed_step = step(attempts=1, position=1, ended=2.0, error=FAILURE)
    outcome = StoredMessage(
        "o1", "Shop", b"s", "", "child_ended", encode(("inc", "job.start#2", end(error=FAILURE))), 1
    )
    start = StoredMessage("s1", "job", b"erased", "", "start", encode([msgspec.Raw(mill.input("erased"))]), 1.0)
    result = Result("step:Shop:73:id", 0, 1.0, msgspec.Raw(b"\xc0"), incarnation=ERASED)
    return [
        *run("waiting", generation=2),
        *run("delayed", stage="delayed", is_queued=True, begins=LATER, due=LATER),
        *run("executing", step=step(attempts=1, generation=1), generation=3, **executing),
        *run("retrying", stage="retrying", due=LATER, items={"journal/0/job#1": step(attempts=2, until=LATER)}),
        *run("before queues", stage=None, ticket=0, due=0, step=step(attempts=1, until=1.0)),
        *run("stuck", status="stuck", reason="bug", **executing),
        *run("canceling", cancel="requested", **executing),
        *run("committing", cancel="requested", step=step(mark=("db", "id")), status="stuck", **executing),
        *run("almost", step=step(attempts=1, position=1, ended=time.time(), value=encode("old")), **executing),
        *run("resuming", step=failed_step, is_repairing=True, repairs=repairs, generation=1, **executing),
        *run("completed", end=end(encode("old")), row=b":enqueue/p3b9aca00/done"),
        *run("failed", step=failed_step, end=end(error=FAILURE), status="failed", row=b"db/7"),
        *run("canceled", end=end(error=Error("Canceled", "canceled")), status="canceled", cancel="raised"),
        *run(
            "child", stage="delayed", is_queued=True, begins=LATER, due=LATER, parents=2,
            first_parent=("Shop", b"a", "inc", "job.start#1"),
            items={"parents/0/00001": Parent("Shop", b"b", "inc", "job.follow#1")},
        ),
        Row("job", b"erased", "head", None, b"", encode_head(Head(0, (), unsent=1, incarnation=1))),
        timed("job", "erased", "message", b"%032x%016x" % (1, 1), outcome.encode()),
        timed("job", "erased", "result", b"step:Shop:73:id.0", encode(result), 1.0),
        Row("job", b"erased", "received", None, PAIR, Receipt(1).encode()),
        timed("job", "erased", "sweep", b"|" + PAIR),
        Row("Shop", b"s", "head", None, b"", encode_head(Head(0, (), sent=1, unsent=1))),
        timed("Shop", "s", "message", PAIR + b"%016x" % 1, start.encode()),
        *old_run("other", "later", mill.input("later")),
        Row(RELAY, b"", "head", None, b"", encode_head(Head(1, (msgspec.Raw(encode([b"incoming/job/p3b9aca00/x"])),)))),
        relayed("message", 3, "relayed"),
        relayed("failed", 4, "set aside", error="it does not fit"),
    ]  # fmt: skip


@contextlib.asynccontextmanager
async def old_mill(url, mill, store="cluster"):
    async with quorate.aio.connect(url, timeout=PATIENCE) as cluster:
        client = cluster.namespace(".quorate/app/mill/")
        await store_old_app(client, "mill", store, DECLARATIONS, [old_rows(mill)])
        starts = ("1", "row", "row"), ("2", "row", "rival"), ("x", "settled", ""), ("done", "completed", "other")
        for name, id, text in starts:
            await enqueue_as_old_caller(client, "job", name, id, mill.input(text))
        await client.put("incoming/job/garbage", b"\xc1")
        yield client


async def convert(client, mill):
    async with open_store(client, "mill", "cluster", has_run=True, declarations={}) as binding:
        await entrance.convert(binding, PATIENCE, set(), mill.programs)
    return {stored.row.id: stored.row async for page in KeyTaskStore(client).read_all() for stored in page}


async def check_continues(mill):
    ran = ["before queues", "executing", "relayed", "resuming", "row", "stuck", "waiting"]
    assert [await mill.result(id) for id in ran] == [f"new {id}" for id in ran]
    assert [await mill.result(id) for id in ("almost", "completed")] == ["old", "old"]
    assert mill.begun() == ran
    attempts = {text: rest for text, *rest in mill.attempts}
    for id, generation, number in ("waiting", 2, 1), ("executing", 1, 2), ("before queues", 0, 2), ("resuming", 0, 1):
        assert attempts[id] == [compute_step_id(f"of {id}", "job#1", generation), number]


@in_event_loop
async def test_each_state_becomes_its_row(url):
    async with old_mill(url, mill := Mill()) as client:
        converted = await convert(client, mill)
        left = {row.component async for page in ClusterRows(client, {}).dump() for row in page}
        assert left == {"Shop", "other"}
        assert await client.count(prefix="incoming/") == await client.count(prefix="live/claims/") == 0
        declarations = (await entrance._read_table(client)).declarations
    assert declarations == {"job": TASK, "other": SHARDED, "Shop": SHARDED}
    by_state = {}
    for id, row in converted.items():
        by_state.setdefault("erased" if row.is_erased else row.state, set()).add(id.partition("~")[0])
    assert by_state == {
        "waiting": {"waiting", "executing", "resuming", "relayed", "row"},
        "delayed": {"delayed", "child"},
        "retrying": {"retrying", "before queues"},
        "stuck": {"stuck", "committing"},
        "completed": {"completed", "almost"},
        "failed": {"failed", "set aside", "row", "?"},
        "canceled": {"canceled", "canceling"},
        "erased": {"erased", "outcome"},
    }
    assert (converted["retrying"].due, converted["retrying"].entry.attempts) == (LATER, 2)
    assert (converted["committing"].cancel, converted["committing"].entry.mark) == ("request", ("db", "id"))
    assert [row.id for row in converted.values() if row.lost_at and row.state == "waiting"] == ["executing", "resuming"]
    assert converted["failed"].source == b"db/7"
    assert [parent.key for parent in converted["child"].parents] == [b"a", b"b"]
    carrier = converted["outcome~o1"]
    assert (carrier.parents, carrier.error) == ((ParentRun("Shop", b"s", "inc", "job.start#2"),), FAILURE)
    requests = [("s1", 0, PAIR + b"%016x" % 1), ("step:Shop:73:id", 0, STEP)]
    assert [one.request for one in converted["erased"].receipts] == [receipt_of(*one).request for one in requests]


@on_every_store
@in_event_loop
async def test_converted_tasks_continue_with_their_step_ids(url, store):
    async with old_mill(url, mill := Mill(), store):
        async with mill.app.connect(url):  # a new program enqueues before the first new worker starts
            for id, text in ("completed", "completed"), ("waiting", "another input"):
                await mill.job.at(id).aenqueue(text)
        async with mill.app.run(url, store=store, ttl=PATIENCE) as running:
            await check_continues(mill)
            await mill.job.at("set aside").resume()
            assert await mill.result("set aside") == "new set aside"

            async def refused():
                return sorted([run.id.partition("~")[0] async for run in mill.app.runs(mill.job, status="failed")])

            await until(refused, ["?", "failed", "row", "waiting"])
            assert {row.component for row in await rows(running)} == {"Shop", "other"}

            later = Mill("other")  # the first worker that declares this task converts it
            async with later.app.run(url, store=store, ttl=PATIENCE):
                assert await later.result("later") == "new later"
            assert later.attempts == [("later", compute_step_id("of later", "other#1", 0), 1)]


@in_event_loop
async def test_erased_run_sends_its_outcome_and_recognizes_the_message_that_has_started_it(url):
    mill, outcomes = Mill(), []

    @mill.app.sharded(slots=SLOTS)
    class Shop(q.Component[str]):
        @q.call(idempotent=True)
        async def child_ended(self, incarnation: str, step: str, outcome: JournalEntry) -> None:
            outcomes.append((self.key, incarnation, step, outcome.error))

    async def messages():
        return [row for row in await rows(running) if row.kind in ("message", "failed")]

    async with old_mill(url, mill), mill.app.run(url, ttl=PATIENCE) as running:
        await until(lambda: outcomes, [("s", "inc", "job.start#2", FAILURE)])
        await until(messages, [])
        with pytest.raises(q.NoSuchRun):
            await mill.job.at("erased").status()


@in_event_loop
async def test_tasks_leave_a_custom_store(url):
    class OwnStore:
        def __getattr__(self, name):
            return getattr(inner, name)

    async with old_mill(url, mill := Mill()) as client:
        inner = ClusterStore(client)
        await client.put(RECORD, msgspec.json.encode(StoreRecord(1, "custom ")))
        async with mill.app.run(url, store=OwnStore(), ttl=PATIENCE):
            await check_continues(mill)


@pytest.mark.slow
@in_event_loop
async def test_conversion_of_tasks_goes_on_after_a_kill_at_any_write(url, monkeypatch):
    def dying(write):
        async def write_and_die(*arguments, **options):
            if left[0] <= 0:
                raise Killed
            left[0] -= 1
            return await write(*arguments, **options)

        return write_and_die

    def essence(converted):
        return {
            id: (row.state, row.incarnation, row.input, row.entry, row.parents, [one.request for one in row.receipts])
            for id, row in converted.items()
        }

    left, results = [10_000], []
    for owner, name in (ClusterStore, "commit"), (KeyTaskStore, "insert"), (enqueued, "commit_with_reserve"):
        monkeypatch.setattr(owner, name, dying(getattr(owner, name)))
    async with old_mill(url, mill := Mill()) as original:
        stored = {row.key: row.value for row in await original.range("\0", "")}
        for count in itertools.count():
            client, left[0] = original.namespace(f"copy-{count}/"), count
            await client.put_many(stored)
            try:
                expected = essence(await convert(client, mill))
                break
            except Killed:
                left[0] = 10_000
                results.append(essence(await convert(client, mill)))
    assert count > 30
    assert results == [expected] * count


@in_event_loop
async def test_row_of_an_old_caller_runs_once_although_its_run_is_erased_before_it(url, monkeypatch):
    async def fail_until_erased(client, names):
        stored = await running.tasks.editor.get(("brief", "late"))
        if names and not stored.row.is_erased:
            raise quorate.Unreachable("the cluster is away")
        await delete_keys(client, names)

    mill, delete_keys, begun = Mill(), enqueued.delete_keys, []

    @mill.app.task(retention=0)
    async def brief(text: str) -> None:
        begun.append(text)

    async with quorate.aio.connect(url, timeout=PATIENCE) as cluster:
        client = cluster.namespace(".quorate/app/mill/")
        await enqueue_as_old_caller(client, "job", "1", "early", mill.input("early"))  # no worker has ever run
        async with mill.app.run(url, ttl=PATIENCE) as running:
            assert await mill.job.at("early").result(missing="wait", timeout=PATIENCE) == "new early"
            monkeypatch.setattr(enqueued, "RETRY_SECONDS", 0.05)
            monkeypatch.setattr(enqueued, "delete_keys", fail_until_erased)
            await enqueue_as_old_caller(client, "brief", "2", "late", mill.input("late"))
            await until(lambda: client.count(prefix="incoming/"), 0)
            assert (await running.tasks.editor.get(("brief", "late"))).row.is_erased
    assert begun == ["late"]


@in_event_loop
async def test_workflow_is_not_taken_for_a_task_with_its_name(url):
    mill = Mill()
    run = old_run("job", "1", mill.input("1"), stage=None, items={"journal/0/charge#1": step()})
    async with quorate.aio.connect(url, timeout=PATIENCE) as cluster:
        client = cluster.namespace(".quorate/app/mill/")
        await store_old_app(client, "mill", "cluster", {"job": SHARDED}, [run])
        with pytest.raises(ConfigError, match="give the task another name"):
            await convert(client, mill)
        assert {row async for page in ClusterRows(client, {}).dump() for row in page} == set(run)


@in_event_loop
async def test_export_of_old_tasks_is_converted_after_its_import(url, shell, tmp_path):
    async with old_mill(url, mill := Mill()):
        async with mill.app.connect(url):
            await mill.job.at("completed").aenqueue("completed")
        await asyncio.to_thread(shell.run, f"export mill {tmp_path}/file")
    await asyncio.to_thread(Shell(f"{url}-new").run, f"import mill {tmp_path}/file")
    async with mill.app.run(f"{url}-new", ttl=PATIENCE):
        await check_continues(mill)
