"""The founding moves the revision up to the clock, once."""

import pytest

from quorate import Compacted
from quorate.store import Store, commands
from quorate.store.views import Status
from store.driver import Driver

CLOCK = 1_800_000_000_000_000


def founded(log, clock):
    return log.ok(commands.found(b"o" * 16, clock)).revision


def copy_of(store):
    with store.snapshot() as snapshot:
        return Store.restore(list(snapshot))


def test_only_the_first_founding_counts():
    log = Driver()
    assert founded(log, CLOCK) == CLOCK
    assert founded(log, 2 * CLOCK) == CLOCK + 1
    assert log.ok(commands.put("k", b"")).revision == CLOCK + 2
    copy = copy_of(log.store)
    assert (copy.applied_index, copy.revision, copy.reader.revision) == (3, CLOCK + 2, CLOCK + 2)


@pytest.mark.parametrize(
    ("clock", "step"), [(CLOCK + 500, 497), (CLOCK, 10**7), (CLOCK + 3 - 10**9, 10**9), (0, 2**42)]
)
def test_restored_store_moves_on_even_if_the_clock_is_behind(clock, step):
    old = Driver()
    founded(old, CLOCK)
    old.ok(commands.put("k", b""))
    old.store.rebase(3)
    new = Driver(copy_of(old.store))
    assert founded(new, clock) == CLOCK + 3 + step
    assert new.store.reader.get("k").mod_revision == CLOCK + 1


def test_watch_continues_from_the_start_but_not_from_a_skipped_revision():
    log = Driver()
    founded(log, CLOCK)
    log.ok(commands.put("k", b""))
    assert [event.revision for event in log.store.watch(after=0).collect()] == [CLOCK + 1]
    with pytest.raises(Compacted):
        log.store.watch(after=112).collect()


def test_clock_of_2_to_the_53_is_refused():
    assert Store().apply(1, 1, commands.found(b"o" * 16, 2**53)).status is Status.MALFORMED
