"""What every driver of ``TaskStore`` has to do. With ``--over``, the driver ``keys`` runs on that service."""

import asyncio
import contextlib
import itertools
import os
import random
from collections import Counter

import pytest
from msgspec.structs import replace

import quorate.aio
from app.support.event_loop import in_event_loop
from quorate.app.core.records.runs import JournalEntry
from quorate.app.tasks.row import TaskClaim, TaskLane, TaskRow
from quorate.app.tasks.stores.interface import Change, Want
from quorate.app.tasks.stores.keys import KeyTaskStore
from quorate.app.tasks.stores.keys_moves import MoveSupport
from quorate.errors import Moved

NOW = 1_800_000_000.0
DRIVERS = ["keys", "keys_without_moves"]
"""Each has a fixture ``open_<driver>``, which returns a function that opens a store on the test's rows."""

_numbers = itertools.count()


@pytest.fixture
def open_keys(url):
    @contextlib.asynccontextmanager
    async def open_store():
        async with quorate.aio.connect(url, timeout=60) as client:
            store = KeyTaskStore(client.namespace(".quorate/app/shop/"))
            try:
                yield store
            finally:
                await store.close()

    return open_store


@pytest.fixture
def open_keys_without_moves(open_keys, request, monkeypatch):
    """As on nodes of which one has an earlier release."""
    if request.config.option.over:
        pytest.skip("only Quorate's nodes can move keys")
    monkeypatch.setattr(MoveSupport, "check", lambda self: asyncio.sleep(0))
    return open_keys


@pytest.fixture(params=DRIVERS)
def open_store(request, address):
    return request.getfixturevalue(f"open_{request.param}")


def new_row(id, *, task="work", state="waiting", enqueued=NOW, **fields):
    fields = {"input": b"input", "due": enqueued, "number": next(_numbers)} | fields
    return TaskRow(version=1, task=task, id=id, state=state, incarnation="first", enqueued=enqueued, **fields)


def new_claim(worker="w1"):
    return TaskClaim(worker, 7, "process", next(_numbers), NOW)


def completed(row, value=b"result", **fields):
    entry = JournalEntry("step", "work", NOW, value=value)
    return replace(row, state="completed", claim=None, entry=entry, ended=NOW, **fields)


def ids(rows):
    return [stored.row.id for stored in rows]


async def claim_rows(store, count, *, tasks=("work",), priority=0, group="", claim=None):
    """Claim until there are ``count`` rows, or no more."""
    rows, has_more = [], True
    while has_more and len(rows) < count:
        want = Want(priority, group, tasks, count - len(rows))
        ((page, has_more),) = (await store.exchange([], [want], claim or new_claim())).claimed
        rows += page
    return rows


async def read_all(store):
    return {stored.row.key: stored.row async for page in store.read_all() for stored in page}


@in_event_loop
async def test_insert_keeps_the_first_row_of_each_key(open_store):
    async with open_store() as store:
        first, other = new_row("a", headers={"trace": "1"}, signature=b"s"), new_row("a", task="other")
        assert await store.insert([first]) == [True]
        later = [new_row("b"), new_row("a", input=b"again"), other, new_row("b", input=b"again")]
        assert await store.insert(later) == [True, False, True, False]
        rows = await store.get([("work", "a"), ("work", "none"), ("other", "a"), ("work", "b"), ("work", "a")])
        assert [stored and stored.row for stored in rows] == [first, None, other, later[0], first]
        assert await store.insert([]) == await store.get([]) == []


@in_event_loop
async def test_names_may_have_any_printable_text(open_store):
    texts = ["a/b", "a", "a%2Fb", "a b", "é/../ü", "50%", "/", "=", "😀"]
    async with open_store() as store:
        rows = [new_row(text, task="queue-é.x", group=text) for text in texts]
        assert all(await store.insert(rows))
        lanes = (await store.survey(["queue-é.x"], None, 100)).lanes
        assert [lane.group for lane in lanes] == sorted(texts)
        assert ids(await store.list_rows("queue-é.x", "running", after=None, reverse=False, limit=99)) == sorted(texts)
        for text in texts:
            assert ids(await claim_rows(store, 5, tasks=("queue-é.x",), group=text)) == [text]


@in_event_loop
async def test_claim_merges_the_lanes_of_a_group_by_due_and_number(open_store):
    async with open_store() as store:
        await store.insert([
            new_row("d", due=NOW + 1), new_row("c", task="other", number=2**62), new_row("b", number=9),
            new_row("a", task="other", due=NOW - 1), new_row("urgent", priority=1), new_row("grouped", group="g"),
            new_row("foreign", task="third"), new_row("late", state="delayed", due=NOW - 5),
        ])  # fmt: skip
        claim = new_claim()
        wants = [Want(0, "", ("work", "other"), 3), Want(1, "", ("work",), 3), Want(-1, "", ("work",), 3)]
        claimed = (await store.exchange([], wants, claim)).claimed
        assert [(ids(rows), more) for rows, more in claimed] == [
            (["a", "b", "c"], True),
            (["urgent"], False),
            ([], False),
        ]
        rows = claimed[0].rows
        assert {(stored.row.state, stored.row.claim) for stored in rows} == {("executing", claim)}
        assert await store.get([stored.row.key for stored in rows]) == list(rows)
        assert ids(await claim_rows(store, 9, tasks=("work", "other"))) == ["d"]


@in_event_loop
async def test_concurrent_workers_claim_each_row_once(open_store):
    async with open_store() as first, open_store() as second:
        await first.insert([new_row(f"r{number}") for number in range(150)])

        async def drain(store):
            taken = []
            while rows := await claim_rows(store, 4):
                taken += ids(rows)
            return taken

        taken = await asyncio.gather(*map(drain, [first, second] * 2))
        assert sorted(itertools.chain(*taken)) == sorted(f"r{number}" for number in range(150))


@in_event_loop
async def test_refused_change_does_not_refuse_the_others_or_the_claim(open_store):
    async with open_store() as store:
        await store.insert([new_row(id) for id in "abcde"])
        (before_claim,) = await store.get([("work", "c")])
        a, b, c = await claim_rows(store, 3)
        (revision,) = (await store.exchange([Change(b, replace(b.row, cancel="request"))])).revisions
        changes = [Change(a, completed(a.row)), Change(b, completed(b.row)), Change(before_claim, None)]
        revisions, ((rows, _),) = await store.exchange(changes, [Want(0, "", ("work",), 1)], new_claim())
        assert (revisions[1:], ids(rows)) == ([None, None], ["d"])
        assert await store.get([("work", id) for id in "abc"]) == [
            (completed(a.row), revisions[0]), (replace(b.row, cancel="request"), revision), c
        ]  # fmt: skip


@in_event_loop
async def test_revision_does_not_return_with_the_same_row(open_store):
    async with open_store() as store:
        row, claim = new_row("a"), new_claim()
        await store.insert([row])
        (inserted,) = await store.get([row.key])
        (executing,) = await claim_rows(store, 1, claim=claim)
        assert (await store.exchange([Change(executing, row)])).revisions != [None]
        assert list((await store.exchange([Change(inserted, None)])).revisions) == [None]
        (again,) = await claim_rows(store, 1, claim=claim)
        assert list((await store.exchange([Change(executing, None)])).revisions) == [None]
        assert None not in (await store.exchange([Change(again, None)])).revisions
        assert await store.insert([row]) == [True]
        assert list((await store.exchange([Change(inserted, None)])).revisions) == [None]


@in_event_loop
async def test_row_that_is_given_back_keeps_its_position(open_store):
    async with open_store() as store:
        await store.insert([new_row("a"), new_row("b")])
        (a,) = await claim_rows(store, 1)
        back = Change(a, replace(a.row, state="waiting", claim=None))
        ((rows, _),) = (await store.exchange([back], [Want(0, "", ("work",), 1)], new_claim("w2"))).claimed
        assert ids(rows) == ids(await store.find_executing("w2")) == ids(await store.find_executing()) == ["a"]
        assert await store.find_executing("w1") == []
        assert None not in (await store.exchange([Change(rows[0], completed(rows[0].row))])).revisions


@in_event_loop
async def test_row_may_have_the_largest_input_and_result(open_store):
    async with open_store() as store:
        size = min(store.value_max, 2 << 20)
        rows = [new_row(id, input=os.urandom(size)) for id in "abc"]
        ended = completed(new_row("d", input=os.urandom(size)), os.urandom(size))
        assert await store.insert([*rows, ended, replace(ended, task="other")]) == [True] * 5
        assert await store.insert([ended]) == [False]
        a, b, c = claimed = await claim_rows(store, 3)
        assert [stored.row.input for stored in claimed] == [row.input for row in rows]
        inputs = [a.row.input, os.urandom(size), b"short"]
        outcomes = [
            completed(old.row, os.urandom(size), input=input) for old, input in zip((a, b, c), inputs, strict=True)
        ]
        assert None not in (await store.exchange(list(map(Change, claimed, outcomes, strict=True)))).revisions
        assert [stored.row for stored in await store.get([("work", id) for id in "abcd"])] == [*outcomes, ended]


@in_event_loop
async def test_survey_pages_through_lanes_in_order(open_store):
    lanes = [
        TaskLane(*lane) for lane in itertools.product((10**9, 0, -(10**9)), ("", "a", "a b", "b"), ("w", "w-x", "wx"))
    ]
    async with open_store() as store:
        rows = [new_row(f"{lane}", task=lane.task, priority=lane.priority, group=lane.group) for lane in lanes]
        await store.insert(rows + [new_row(f"{number}", task="w0", group=f"{number}") for number in range(140)])
        await store.exchange([], [Want(5, "", ("w",), 1)], new_claim(), {"w": b"turn"})
        tasks = ["wx", "w", "w-x", "absent"]
        survey = await store.survey(tasks, None, 36)
        assert (list(survey.lanes), survey.is_complete, dict(survey.turns)) == (lanes, True, {"w": b"turn"})
        survey = await store.survey(tasks, (0, "a"), 4)
        assert (list(survey.lanes), survey.is_complete) == (lanes[15:19], False)
        assert list((await store.survey(["w"], (0, "c"), 9)).lanes) == lanes[24::3]


@in_event_loop
async def test_drained_lane_leaves_the_survey_and_returns_with_a_row(open_store):
    async with open_store() as store:
        await store.insert([new_row("a"), new_row("b", group="g")])
        await store.exchange([Change((await store.get([("work", "b")]))[0], None)])
        for group in "", "", "g":
            await claim_rows(store, 5, group=group)
        assert list((await store.survey(["work"], None, 9)).lanes) == []
        await store.insert([new_row("c")])
        assert list((await store.survey(["work"], None, 9)).lanes) == [TaskLane(0, "", "work")]


@in_event_loop
async def test_peek_returns_the_first_due_times_of_each_lane(open_store):
    async with open_store() as store:
        await store.insert(
            [new_row(f"r{delay}", due=NOW + delay) for delay in (3, 0, 2.5, 1)] + [new_row("g", group="g")]
        )
        await claim_rows(store, 1)
        lanes = [TaskLane(0, "", "work"), TaskLane(1, "", "work"), TaskLane(0, "g", "work")]
        assert await store.peek(lanes, 2) == [[NOW + 1, NOW + 2.5], [], [NOW]]


@in_event_loop
async def test_wait_for_rows_ends_for_a_row_that_comes_before_or_during_the_call(open_store):
    async with open_store() as store, open_store() as writer:
        await writer.insert([new_row("first"), new_row("late", state="delayed", group="g")])
        mark = (await store.survey(["work"], None, 9)).mark
        await writer.insert([new_row("second")])
        lanes, mark = await asyncio.wait_for(store.wait_for_rows(["work"], mark), 20)
        assert lanes is None or TaskLane(0, "", "work") in lanes
        (late,) = await writer.get([("work", "late")])
        waiting = asyncio.create_task(store.wait_for_rows(["work"], mark))
        await writer.exchange([Change(late, replace(late.row, state="waiting"))])
        lanes, mark = await asyncio.wait_for(waiting, 20)
        while lanes is not None and TaskLane(0, "g", "work") not in lanes:
            lanes, mark = await asyncio.wait_for(store.wait_for_rows(["work"], mark), 20)


@in_event_loop
async def test_find_due_follows_the_times_of_rows(open_store):
    async with open_store() as store, open_store() as writer:
        rows, next_time, mark = await store.find_due("wake_at", NOW, 9)
        assert (rows, next_time) == ([], None)
        waiting = asyncio.create_task(store.wait_for_times(mark))
        await writer.insert([
            new_row("b", state="retrying", due=NOW + 2), new_row("a", deadline=NOW + 1), new_row("none"),
            new_row("c", state="delayed", due=NOW + 9, deadline=NOW + 3),
            completed(new_row("ended"), erase_at=NOW + 7, spare_at=NOW + 5),
        ])  # fmt: skip
        await asyncio.wait_for(waiting, 20)

        async def find(index, until, limit):
            rows, next_time, _ = await store.find_due(index, NOW + until, limit)
            return ids(rows), next_time and next_time - NOW

        await claim_rows(store, 1)
        assert await find("wake_at", 0, 9) == ([], 1)
        assert await find("wake_at", 2, 9) == (["a", "b"], 3)
        assert await find("wake_at", 9, 1) == (["a"], 2)
        assert await find("wake_at", 9, 3) == (["a", "b", "c"], None)
        assert (await find("erase_at", 6, 9), await find("spare_at", 6, 9)) == (([], 7), (["ended"], None))


@in_event_loop
async def test_fence_refuses_a_former_writer(open_store):
    async with open_store() as store:
        unset = await store.read_fence("mover")
        assert await store.insert([new_row("a")], fence=unset) == [True]
        fence = await store.read_fence("mover", advance=True)
        assert await store.read_fence("mover") == fence != unset
        later = await store.read_fence("mover", advance=True)
        for stale in unset, fence:
            with pytest.raises(Moved):
                await store.insert([new_row("b")], fence=stale)
        assert await store.insert([new_row("a"), new_row("b")], fence=later) == [False, True]


@in_event_loop
async def test_reads_agree_with_a_model_after_random_changes(open_store):
    generator = random.Random(1)

    def vary(row):
        state = generator.choice([*["waiting"] * 9, "delayed", "retrying", "stuck", "completed", "failed", "canceled"])
        ended = NOW if state in ("completed", "failed", "canceled") else None
        due = row.enqueued + generator.choice([0, 0, 0, -50, 50])
        return replace(row, state=state, claim=None, due=due, ended=ended, erase_at=ended and NOW + generator.random())

    async with open_store() as store:
        rows = [
            vary(new_row(f"r{number}", task="work" if number % 9 else "other", enqueued=NOW - generator.randrange(40)))
            for number in range(600)
        ]
        await store.insert(rows)
        model = {row.key: row for row in rows}
        for _ in range(3):
            model |= {stored.row.key: stored.row for stored in await claim_rows(store, 10, tasks=("work", "other"))}
            olds = await store.get(generator.sample(sorted(model), 40))
            changes = [Change(old, vary(old.row) if generator.random() < 0.8 else None) for old in olds]
            assert None not in (await store.exchange(changes)).revisions
            model = {key: row for key, row in (model | {old.row.key: new for old, new in changes}).items() if row}
        assert await read_all(store) == model

        counts, open_counts = await store.count(NOW, with_ended=True), await store.count(NOW)
        for task in "work", "other":
            rows = [row for row in model.values() if row.task == task]
            states = [
                "waiting" if row.state in ("delayed", "retrying") and row.due <= NOW else row.state for row in rows
            ]
            assert +Counter(counts[task].by_state) == Counter(states)
            assert +Counter(open_counts[task].by_state) == Counter(
                s for s in states if s not in ("completed", "canceled")
            )
            assert counts[task].oldest_due == min(r.due for r, s in zip(rows, states, strict=True) if s == "waiting")

        for status, reverse in itertools.product(["queued", "running", "stuck", "completed", "failed"], [False, True]):
            listed, after = [], None
            while page := await store.list_rows("work", status, after=after, reverse=reverse, limit=150):
                listed += [stored.row for stored in page]
                after = listed[-1].enqueued, listed[-1].id
            rows = [row for row in model.values() if (row.task, row.status) == ("work", status)]
            assert listed == sorted(rows, key=lambda row: (row.enqueued, row.id), reverse=reverse)


@in_event_loop
async def test_oldest_due_leaves_out_executing_rows(open_store):
    async with open_store() as store:
        await store.insert([new_row("a"), new_row("b", due=NOW + 1), new_row("c", enqueued=NOW + 2)])
        for oldest_due in NOW, NOW + 1, NOW + 2, None:
            assert (await store.count(NOW + 9))["work"].oldest_due == oldest_due
            await claim_rows(store, 1)


@in_event_loop
async def test_operators_see_retries_by_due_and_recent_rows_but_no_remnants(open_store):
    async with open_store() as store:
        await store.insert([
            new_row("b", state="retrying", enqueued=NOW - 70, due=NOW + 2), new_row("a", state="retrying", due=NOW + 3),
            new_row("late", state="delayed", due=NOW + 9), new_row("stuck", state="stuck"), completed(new_row("done")),
            completed(new_row("gone"), is_erased=True, erase_at=NOW),
            *(new_row(f"r{age}", enqueued=NOW - age / 2) for age in range(200)),
        ])  # fmt: skip
        counts = (await store.count(NOW, with_ended=True))["work"]
        assert (counts.recent, counts.by_state["completed"]) == (2 + 120, 1)
        assert ids(await store.list_rows("work", "retrying", after=None, reverse=False, limit=9)) == ["b", "a"]
        assert ids(await store.list_rows("work", "retrying", after=(NOW + 3, "a"), reverse=True, limit=9)) == ["b"]
        assert ids((await store.find_due("erase_at", NOW, 9))[0]) == ["gone"]


@in_event_loop
async def test_clear_leaves_nothing(open_store):
    async with open_store() as store:
        await store.insert([new_row("a"), new_row("b", deadline=NOW), completed(new_row("c"), erase_at=NOW)])
        await claim_rows(store, 1)
        await store.clear()
        assert await read_all(store) == await store.count(NOW, with_ended=True) == {}
        assert list((await store.survey(["work"], None, 9)).lanes) == await store.find_executing() == []
        assert await store.insert([new_row("a")]) == [True]
