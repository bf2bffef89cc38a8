"""Moves of the first keys of prefixes. test_against_model.py has overlapping routes, clients and small limits."""

import pytest

from quorate import InvalidArgument
from quorate.store import commands as c
from quorate.store._store import decode_parts
from quorate.store.views import EventKind, Limit, Status
from store.driver import Driver

ROUTES = [(b"a/", b"taken/a/", b"has/a"), (b"bb/", b"taken/b/", b"has/b")]


def new_driver(keys, version=7):
    driver = Driver()
    driver.ok(c.set_version(version))
    for key, value in keys.items():
        driver.ok(c.put(key, value))
    return driver


def move(driver, count, *before, stamp=b"w1:", **options):
    result = driver.ok(c.transaction([], [*before, c.do_move(ROUTES, count, stamp)], **options))
    return decode_parts(result.body)[-1][1]


def test_move_merges_sources_stamps_values_and_deletes_the_markers_of_empty_sources():
    driver = new_driver({b"a/1": b"x", b"a/4": b"y", b"bb/2": b"z", b"has/a": b"", b"has/b": b""})
    watch = driver.store.watch(after=driver.index)
    moved = [(b"taken/a/1", b"x"), (b"taken/b/2", b"z"), (b"taken/b/3", b"new")]
    assert move(driver, 3, c.do_put(b"bb/3", b"new")) == (moved, True, 0)
    assert {row.key: row.value for row in driver.store.reader.range()[0]} == {
        b"a/4": b"y", b"has/a": b"", b"taken/a/1": b"w1:x", b"taken/b/2": b"w1:z", b"taken/b/3": b"w1:new"
    }  # fmt: skip
    events = [(event.kind, event.name) for event in watch.collect()]
    assert events[1:3] == [(EventKind.DELETE, b"a/1"), (EventKind.PUT, b"taken/a/1")]
    assert events[-1] == (EventKind.DELETE, b"has/b")
    assert move(driver, 3) == ([(b"taken/a/4", b"y")], False, 0)


def test_move_ends_at_the_size_of_a_result_but_takes_a_first_key_of_any_size():
    driver = new_driver({b"a/1": b"x" * 2000, b"a/2": b"y"})
    driver.ok(c.set_limits({Limit.RESULT_BYTES: 1024}))
    assert move(driver, 2) == ([(b"taken/a/1", b"x" * 2000)], True, Limit.RESULT_BYTES)


def test_move_in_a_full_store_needs_the_reserve():
    driver = new_driver({b"a/1": b"x" * 2000})
    driver.ok(c.set_limits({Limit.STORE_BYTES: 1024, Limit.KEYS: 1}))
    assert move(driver, 1) == ([], True, Limit.STORE_BYTES)
    assert move(driver, 1, reserve=True) == ([(b"taken/a/1", b"x" * 2000)], False, 0)


def test_move_needs_store_version_7():
    driver = new_driver({b"a/1": b"x"}, version=6)
    assert driver.do(c.transaction([], [c.do_move(ROUTES, 1)])).status is Status.MALFORMED
    assert driver.value(b"a/1") == b"x"


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ([c.do_move(ROUTES, 0)], "1 to 256 keys"),
        ([c.do_move(ROUTES, 257)], "1 to 256 keys"),
        ([c.do_move([], 1)], "1 to 256 routes"),
        ([c.do_move(ROUTES * 129, 1)], "1 to 256 routes"),
        ([c.do_move([(b"", b"b", b"")], 1)], "a key has 1 to"),
        ([c.do_move(ROUTES, 1, b"s" * 4097)], "a stamp has at most"),
        ([c.do_move(ROUTES, 1), c.do_put(b"k", b"")], "only a move can follow"),
    ],
)
def test_invalid_move_is_refused(parts, reason):
    with pytest.raises(InvalidArgument, match=reason):
        c.transaction([], parts)
