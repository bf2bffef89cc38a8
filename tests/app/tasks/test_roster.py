"""The choice of dispatchers and of the relay's deputy, with stall marks."""

import msgspec

from quorate.app.core.records.slots import Offer, TaskOffer
from quorate.app.placement.table import STALL_MARKS, WORKERS, Table, Worker
from quorate.app.tasks.dispatch.roster import Roster

QUEUES = [f"queue{number}" for number in range(30)]


def new_roster(names, *, marked=""):
    table, offers = Table(), {"work": Offer(task=TaskOffer("jobs"))}
    for session, name in enumerate(names, 1):
        worker = Worker(name, "", "", offers=offers)
        table.put(f"{WORKERS}{name}".encode(), msgspec.json.encode(worker), session, session, session)
    for name in marked:
        table.put(f"{STALL_MARKS}{name}".encode(), b"author", 9, 9, 9)
    return Roster(table)


def dispatchers(names, **options):
    roster = new_roster(names, **options)
    return [roster.dispatcher_of(queue).name for queue in QUEUES]


def test_stall_mark_moves_queues_to_where_they_go_if_the_worker_dies():
    assert dispatchers("abc", marked="a") == dispatchers("bc") != dispatchers("abc")


def test_last_worker_dispatches_in_spite_of_its_stall_mark():
    assert set(dispatchers("a", marked="a")) == {"a"}


def test_only_unmarked_workers_mark_and_only_up_to_half_of_all():
    assert new_roster("ab").may_mark("a", "b")
    assert new_roster("abcd", marked="a").may_mark("b", "c")
    assert not new_roster("abcd", marked="a").may_mark("a", "c")
    assert not new_roster("abc", marked="a").may_mark("b", "c")


def test_deputy_is_another_worker_that_has_not_stalled():
    assert new_roster("a").deputy_of("a") is None
    for unfit, fit in ("bc", "cb"):
        assert new_roster("abc", marked=unfit).deputy_of("a") == fit
