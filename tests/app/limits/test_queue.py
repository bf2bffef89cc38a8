"""The order of a limit, compared with a model that has no indexes."""

import random
from collections import Counter

import pytest

from quorate.app.limits.queue import WaitQueue
from quorate.app.limits.records import GRANTED, RELEASED, WAITING, Bounds, Waiter


def test_priorities_go_first_and_then_groups_take_turns():
    queue = WaitQueue(Bounds())
    for number, name in enumerate(["a1", "a2", "a3", "b1", "b2", "c1", "!1", "-1"]):
        queue.add(Waiter(name, name[0], {"!": 1, "-": -1}.get(name[0], 0), 0.0, number))
    queue.add(Waiter("a0", "a", 0, -1.0, 9))  # it has waited longer, under another owner of its run
    assert [waiter.name for waiter in queue.grant(100, 0.0)] == ["!1", "a0", "b1", "c1", "a1", "b2", "a2", "a3", "-1"]


def test_grants_that_are_put_back_come_again_in_the_same_order():
    queue = WaitQueue(Bounds(per_group=2))
    for number, name in enumerate(["a1", "a2", "a3", "b1", "b2", "c1"]):
        queue.add(Waiter(name, name[0], 0, 0.0, number))
    for waiter in reversed(queue.grant(4, 0.0)):
        queue.put_back(waiter)
    assert [waiter.name for waiter in queue.grant(100, 0.0)] == ["a1", "b1", "c1", "a2", "b2"]


def test_waiters_whose_turn_is_near_are_named_once():
    queue = WaitQueue(Bounds())
    for number in range(10):
        queue.add(Waiter(str(number), "ab"[number % 2], 0, 0.0, number))
    queue.grant(3, 0.0)
    assert [waiter.number for waiter in queue.take_waiters_to_notify(0.0)] == [3, 4, 5]
    queue.grant(1, 0.1)
    assert [waiter.number for waiter in queue.take_waiters_to_notify(0.1)] == [6, 7]
    assert queue.take_waiters_to_notify(5.0) == []


@pytest.mark.parametrize("seed", range(20))
def test_bounds_hold_and_no_permit_stays_free(seed):
    rng, queue, waiters = random.Random(seed), WaitQueue(Bounds(4, 2)), []
    for number in range(600):
        if rng.random() < 0.02:
            queue.set_bounds(Bounds(rng.choice([None, 2, 6]), rng.choice([None, 1, 3])))
        if rng.random() < 0.55:
            waiters.append(Waiter("", rng.choice("abcd"), rng.randrange(3), rng.random() * 20 + number, number))
            queue.add(waiters[-1])
        elif waiters:
            queue.remove(waiters.pop(rng.randrange(len(waiters))))
        concurrency, per_group = queue.bounds.concurrency or 1000, queue.bounds.per_group or 1000
        while True:
            held = Counter(one.group for one in waiters if one.state == GRANTED)
            ready = [one for one in waiters if one.state == WAITING and held[one.group] < per_group]
            granted = queue.grant(1, 0.0)
            assert bool(granted) == (bool(ready) and held.total() < concurrency)
            if not granted:
                break
            (chosen,) = granted
            assert chosen.priority == max(one.priority for one in ready)
            lane = [one for one in ready if (one.group, one.priority) == (chosen.group, chosen.priority)]
            assert chosen is min(lane, key=lambda one: one.since)
    for waiter in waiters:
        queue.remove(waiter)
        assert waiter.state == RELEASED
    assert not any(
        (
            queue.holders,
            queue.lanes,
            queue._holders_per_group,
            queue._order._levels,
            queue._order._priorities,
            queue._lanes_of_full_groups,
        )
    )


def test_hundred_thousand_groups_take_turns_and_leave_nothing_behind():
    queue, groups = WaitQueue(Bounds(1000, 1)), list(map(str, range(100_000)))
    for number, group in enumerate([*groups, "0", "0"]):
        queue.add(Waiter("", group, 0, 0.0, number))
    served = []
    while granted := queue.grant(1000, 0.0):
        served += [waiter.group for waiter in granted]
        for waiter in granted:
            queue.remove(waiter)
    assert served == [*groups, "0", "0"]
    assert not any((queue.lanes, queue._holders_per_group, queue._order._levels, queue._lanes_of_full_groups))
