"""The memory of deleted rows goes back to the system, and nothing that a reader sees changes by that."""

import itertools
import random

import pytest

from quorate.store import commands as c
from quorate.store.views import Limit
from store.driver import Driver

SECOND = 1_000_000
KEYS = 8000


def thinned_store():
    """Return a store of which a scattered tenth is left, and whose history has a few of the deleted rows."""
    driver = Driver()
    driver.ok(c.set_limits({Limit.HISTORY_BYTES: 1 << 19}))
    numbers = list(range(KEYS))
    random.Random(1).shuffle(numbers)
    for number in numbers:
        driver.ok(c.put(f"{number:04}", b"%04d" % number * 500))
    driver.ok(c.delete_range("", f"{KEYS * 9 // 10 - 100}"))
    driver.ok(c.delete_range("", f"{KEYS * 9 // 10}"))
    return driver


def tidy(store, seconds):
    for second in seconds:
        while store.tidy(second * SECOND):
            pass
    return store.figures()["slabs"]


def test_remaining_rows_are_moved_together():
    driver = thinned_store()
    store, saved = driver.store, driver.saved()
    row = store.reader.get("7500")
    watch = store.watch(after=driver.index - 1)
    assert store.figures()["slabs"] > 16
    assert tidy(store, range(10)) <= 10
    assert driver.saved() == saved
    assert row.value == b"7500" * 500
    assert [event.value for event in watch.collect()] == [b"%d" % number * 500 for number in range(7100, 7200)]


def test_rows_stay_in_place_while_a_snapshot_holds_them():
    driver = thinned_store()
    saved = driver.saved()
    with driver.store.snapshot() as snapshot:
        assert tidy(driver.store, range(10)) > 16
        assert b"".join(snapshot) == saved
    assert tidy(driver.store, range(10, 20)) <= 10


def test_entries_are_applied_between_the_steps():
    driver, twin = thinned_store(), thinned_store()
    draw = random.Random(2)
    for step in itertools.count():
        if not driver.store.tidy(step * SECOND) and step > 100:
            break
        key = f"{draw.randrange(7000, KEYS)}"
        command = c.put(key, bytes(2000)) if step % 3 else c.delete(key)
        assert driver.do(command) == twin.do(command)
    assert driver.saved() == twin.saved()
    assert driver.store.figures()["slabs"] < twin.store.figures()["slabs"] - 5


@pytest.mark.parametrize("steps", range(0, 60, 5))
def test_rows_that_are_deleted_between_the_steps_leave_no_memory_behind(steps):
    driver = thinned_store()
    for number in range(KEYS):
        driver.ok(c.put(f"later/{number % 10}/{number}", bytes(1000)))
    for step in range(steps):
        driver.store.tidy(step * SECOND)
    driver.ok(c.delete_range("later/1", "later/8"))
    driver.ok(c.delete_range("later/8", "later0"))
    driver.ok(c.put("last", b""))  # the history lets go of the deleted rows
    assert tidy(driver.store, range(steps, steps + 20)) <= 10


def test_tidying_ends_although_readers_keep_rows_in_place():
    store = thinned_store().store
    rows = [store.reader.get(f"{number}") for number in range(KEYS * 9 // 10, KEYS)]
    assert tidy(store, range(20)) > 16
    assert not any(store.tidy(second * SECOND) for second in range(20, 40))
    assert all(rows)


def test_row_outlives_its_store():
    driver = Driver()
    driver.ok(c.put("key", b"value"))
    row = driver.store.reader.get("key")
    del driver
    assert (row.key, row.value) == (b"key", b"value")
