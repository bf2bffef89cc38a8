"""The dispatcher's choice, as transcripts over a sorted list that stands for the store."""

import collections
import itertools
import random

import pytest
from sortedcontainers import SortedKeyList

from quorate.app.core.records.runs import RunRecord
from quorate.app.core.records.slots import TaskOffer
from quorate.app.tasks.dispatch import choice as backlog
from quorate.app.tasks.dispatch import windows
from quorate.app.tasks.dispatch.messages import OFFERS, Room, TaskRow
from quorate.app.workflows.journal.backlog import lane_of, rows_of, split_lane


class Desk:
    """A backlog with its store. The id of a run begins with its group, as in "a1"."""

    def __init__(self, **limits):
        self.tasks = {name: TaskOffer("default", **limits.get(name, {})) for name in ("mail", "pdf")}
        self.rows = SortedKeyList(key=lambda row: (row.task, row.position))
        self.rows_read, self.starts, self._tickets = 0, [], itertools.count(1)
        self.take_over()

    def take_over(self):
        self.backlog = backlog.QueueBacklog()
        self.backlog.tasks = self.tasks
        for task in self.tasks:
            self.backlog.reset(task, is_empty=False)

    def start(self, task, ids, priority=0, group=None, due=1.0):
        for id in ids.split():
            record = RunRecord(
                "", version=2, status="running", started=0.0, digest=b"", epoch=1, stage="waiting", due=due,
                ticket=next(self._tickets), priority=priority, group=id[0] if group is None else group,
            )  # fmt: skip
            self.rows.add(row := TaskRow(task, *rows_of(record), id.encode()))
            self.backlog.add(row)

    def offer(self, full=()):
        while reads := self.backlog.wanted_reads():
            for task, start, end, limit, fill, reverse in reads:
                rows = self.rows.irange_key((task, start), (task, end), (True, False), reverse)
                fill(rows := list(itertools.islice(rows, limit)))
                self.rows_read += len(rows)
                self.starts.append(start)
        return self.backlog.choose(Room({OFFERS: 1, "full": 0}, dict.fromkeys(full, ("full",))))

    def remove(self, row):
        self.rows.remove(row)
        self.backlog.remove(row)

    def take(self, count=10**9, full=()):
        ids = []
        while len(ids) < count and (row := self.offer(full)) is not None:
            self.remove(row)
            ids.append(row.key.decode())
        return " ".join(ids)


@pytest.mark.parametrize("is_read", [False, True], ids=["reported", "read"])
def test_order_is_priority_then_groups_in_turn_then_age(is_read):
    desk = Desk()
    assert is_read or desk.take() == ""
    desk.start("mail", "a1")
    desk.start("pdf", "a2 b1")
    desk.start("mail", "a3 a4 b2")
    desk.start("pdf", "z1", priority=5)
    desk.start("mail", "c1", priority=-1)
    assert desk.take() == "z1 a1 b1 a2 b2 a3 a4 c1"
    assert desk.backlog.waiting_tasks() == []


def test_group_keeps_its_turn_while_its_task_has_no_room():
    desk = Desk()
    desk.start("mail", "a1 a2 a3 a4")
    desk.start("pdf", "b1 b2 c1")
    assert desk.take(2, full=["pdf"]) == "a1 a2"
    assert desk.take(1) == "b1"
    assert desk.take(1, full=["pdf"]) == "a3"
    assert desk.take() == "c1 b2 a4"


def test_frequent_changes_of_the_dispatcher_starve_no_group():
    desk, ids = Desk(), []
    desk.start("mail", "a1 z1 a2 a3 a4")
    for _ in range(5):
        desk.take_over()
        ids.append(desk.take(1))
    assert ids == ["a1", "z1", "a2", "a3", "a4"]


@pytest.mark.parametrize("stale", [["mail"], ["pdf"], ["mail", "pdf"], ["pdf", "mail", "pdf"]])
def test_groups_keep_their_turns_when_tasks_are_read_again(stale):
    desk, ids = Desk(), []
    desk.start("mail", "a1 a2 a3 c1 c2")
    desk.start("pdf", "b1 b2 a4")
    for _ in range(8):
        ids.append(desk.take(1))
        for task in stale:
            desk.backlog.reset(task, is_empty=False)
    assert ids == ["a1", "c1", "b1", "a2", "c2", "b2", "a3", "a4"]


@pytest.mark.parametrize("turns_between", [7, 100])
def test_frequent_reads_starve_none_of_many_groups(turns_between):
    desk, groups = Desk(), [f"g{number:03}" for number in range(300)]
    for group in groups:
        desk.start("mail", " ".join(f"{group}/{number}" for number in range(5)), group=group)
    turns = collections.Counter()
    while turns.total() < 600:
        desk.backlog.reset("mail", is_empty=False)
        turns.update(id.partition("/")[0] for id in desk.take(turns_between).split())
    assert turns.keys() == set(groups)
    assert max(turns.values()) <= 3


def test_offer_that_comes_back_is_next():
    desk = Desk()
    desk.start("mail", "a1 a2 b1")
    desk.backlog.put_back(desk.offer())
    assert desk.take() == "a1 b1 a2"


def test_tasks_that_wait_at_their_limit_hide_no_others():
    desk = Desk(pdf={"limit": "printer", "concurrency": 1})
    desk.start("pdf", " ".join(f"a{number}" for number in range(500)))
    desk.start("mail", "a-mail")
    offers = [row.key for row in iter(desk.offer, None)]
    assert offers == [*(b"a%d" % number for number in range(backlog.LANE_OFFERS_MAX)), b"a-mail"]
    assert desk.backlog.waiting_tasks() == []
    desk.start("pdf", "urgent", priority=1)
    assert desk.take() == "urgent"


@pytest.mark.parametrize(
    ("options", "groups", "count"),
    [({"concurrency": 1}, "a", 8), ({"concurrency": 1}, "abcd", 4), ({"per_group": 1}, "a", 1)],
)
def test_tasks_that_arrive_late_reach_their_limit_before_younger_ones_begin(options, groups, count):
    desk = Desk(pdf={"limit": "printer", **options})
    for group in groups:
        desk.start("pdf", " ".join(f"{group}{number}" for number in range(50)), due=100.0)
    assert sum(row.key.startswith(b"a") for row in iter(desk.offer, None)) == count
    desk.start("pdf", " ".join(f"a-late{number}" for number in range(20)), due=99.0)
    late = [row.key for row in iter(desk.offer, None) if row.key.startswith(b"a")]
    assert late
    assert late == [b"a-late%d" % number for number in range(count if groups == "a" else len(late))]


def test_offers_that_late_tasks_have_passed_starve_no_other_group():
    desk, offers, turns = Desk(pdf={"limit": "printer", "concurrency": 1}), [], collections.Counter()
    for groups, due in (("ab", 100.0), ("abc", 99.0)):
        for group in groups:
            desk.start("pdf", " ".join(f"{group}{due}-{number}" for number in range(200)), due=due)
        offers += iter(desk.offer, None)
    for group in "abc" * 50:  # the limit gives the groups their turns
        if own := [row for row in offers if row.key.startswith(group.encode())]:
            offers.remove(first := min(own, key=lambda row: row.name))
            desk.remove(first)
            turns[first.key[:3]] += 1
        offers += iter(desk.offer, None)
    assert turns == {b"a99": 50, b"b99": 50, b"c99": 50}


def test_ever_older_tasks_double_the_offers_of_a_lane_at_most():
    desk, offers = Desk(pdf={"limit": "printer", "concurrency": 1}), []
    for due in range(100, 0, -1):
        desk.start("pdf", f"a{due}", due=float(due))
        offers += iter(desk.offer, None)
    assert len(offers) == 2 * backlog.LANE_OFFERS_MAX
    assert desk.backlog.waiting_tasks() == []


def test_full_groups_hide_no_other_group():
    desk = Desk(pdf={"limit": "printer", "per_group": 1})
    for number in range(300):
        desk.start("pdf", f"{number}-1 {number}-2", group=f"{number:03}")
    assert sorted(row.key for row in iter(desk.offer, None)) == sorted(b"%d-1" % number for number in range(300))


def test_long_lane_is_read_once_and_never_from_among_deleted_rows():
    desk, ids = Desk(), " ".join(f"a{number}" for number in range(2000))
    desk.start("mail", ids)
    assert (desk.take(1), desk.rows_read <= windows.LANE_ROWS_MAX) == ("a0", True)
    desk.starts.clear()
    assert f"a0 {desk.take()}" == ids
    assert (desk.rows_read, desk.starts) == (2000, sorted(set(desk.starts)))


def test_each_of_many_groups_gets_one_turn_in_a_round():
    desk = Desk()
    for number in range(1000):
        desk.start("mail", "1 2 3", group=f"{number:04}")
    assert desk.take(1) == "1"
    assert desk.rows_read < 4 * backlog.TASK_LANES_MAX
    assert desk.take().split() == ["1"] * 999 + ["2"] * 1000 + ["3"] * 1000


@pytest.mark.parametrize("step", [1, -1], ids=["rising", "falling"])
def test_stream_of_new_groups_starves_no_old_one(step):
    desk, numbers, taken = Desk(), itertools.count(50_000, step), collections.Counter()
    for _ in range(200):
        desk.start("mail", "old old", group=str(next(numbers)))
    for _ in range(1000):
        desk.start("mail", "new", group=str(next(numbers)))
        taken[desk.take(1)] += 1
    assert taken["old"] == 400


@pytest.mark.parametrize("seed", range(40))
def test_tiny_windows_lose_nothing_and_keep_priority_and_age(seed, monkeypatch):
    monkeypatch.setattr(windows, "LANE_ROWS_MAX", 3)
    monkeypatch.setattr(backlog, "TASK_LANES_MAX", 1 + seed % 3)
    desk, rng, offered = Desk(), random.Random(seed), []
    for number in range(500):
        action = rng.choices(["start", "offer", "take", "decline", "cancel", "reset"], [9, 9, 7, 2, 1, 0.2])[0]
        if action == "start":
            desk.start(rng.choice(["mail", "pdf"]), f"{rng.choice('aaabcde')}{number}", rng.choice([0, 0, 0, 1, -1]))
        elif action == "offer":
            full = rng.choice([(), (), ["pdf"]])
            eligible = [row for row in desk.rows if row not in offered and row.task not in full]
            chosen = desk.offer(full)
            assert (chosen is None) == (not eligible)
            if chosen is not None:
                offered.append(chosen)
                lane = lane_of(chosen.name)
                assert split_lane(lane)[0] == max(split_lane(lane_of(row.name))[0] for row in eligible)
                assert chosen == next(row for row in eligible if (row.task, lane_of(row.name)) == (chosen.task, lane))
        elif action in ("take", "decline") and offered:
            (desk.remove if action == "take" else desk.backlog.put_back)(offered.pop(rng.randrange(len(offered))))
        elif action == "cancel" and desk.rows and (row := rng.choice(desk.rows)) not in offered:
            desk.remove(row)
        elif action == "reset":
            desk.backlog.reset("mail", is_empty=False)
    desk.take()
    assert sorted(desk.rows) == sorted(offered)
