"""Each check passes a correct history, and names the rule that a wrong one breaks."""

from __future__ import annotations

import pytest

from quorate.testing.torture.checks import RECOVERY_SECONDS, judge
from quorate.testing.torture.workloads import WORKLOADS, Workload
from quorate.testing.torture.workloads.components import Components
from quorate.testing.torture.workloads.counters import Counters
from quorate.testing.torture.workloads.elections import Elections
from quorate.testing.torture.workloads.inserts import Inserts
from quorate.testing.torture.workloads.locks import Locks
from quorate.testing.torture.workloads.queues import Queues
from quorate.testing.torture.workloads.registers import Registers
from testing.torture.histories import HistoryBuilder


def broken_rules(workload: type[Workload], history: HistoryBuilder) -> set[str]:
    return {problem.rule for problem in workload.check(history.operations())}


def test_every_workload_has_a_claim_and_users() -> None:
    assert all(name == workload.name and workload.claim and workload.users > 0 for name, workload in WORKLOADS.items())


def test_stale_and_invented_reads_of_a_register_are_found() -> None:
    history = HistoryBuilder("registers")
    history.add("a", "k", "write", 1)
    history.add("b", "k", "read", None, 1)
    history.add("b", "k", "cas", (1, 2), True)
    lost = history.begin("a", "k", "write", 3)
    history.end(lost, "unknown")
    refused = history.begin("a", "k", "write", 4)
    history.end(refused, "fail")
    history.add("b", "k", "read", None, 3)
    assert broken_rules(Registers, history) == set()
    history.add("b", "k", "read", None, 2)  # an older value than the last read
    assert broken_rules(Registers, history) == {"linearizable"}
    history = HistoryBuilder("registers")
    refused = history.begin("a", "k", "write", 4)
    history.end(refused, "fail")
    history.add("b", "k", "read", None, 4)  # this write certainly did not happen
    assert broken_rules(Registers, history) == {"linearizable"}


def test_lost_repeated_and_stale_sums_of_a_counter_are_found() -> None:
    history = HistoryBuilder("counters")
    for number in range(1, 4):
        history.add("a", "k", "increment", 1, number)
    unknown = history.begin("b", "k", "increment", 1)
    history.end(unknown, "unknown")
    history.add("a", "k", "read", None, 4)
    assert broken_rules(Counters, history) == set()
    history.add("a", "k", "read", None, 5)
    assert broken_rules(Counters, history) == {"exactly once"}

    doubled = HistoryBuilder("counters")
    doubled.add("a", "k", "increment", 1, 2)  # one increment took effect twice
    doubled.add("a", "k", "read", None, 2)
    assert broken_rules(Counters, doubled) == {"exactly once"}

    same = HistoryBuilder("counters")
    one, two = same.begin("a", "k", "increment", 1), same.begin("b", "k", "increment", 1)
    same.end(one, "ok", 1)
    same.end(two, "ok", 1)
    assert "exactly once" in broken_rules(Counters, same)

    early = HistoryBuilder("counters")
    early.add("a", "k", "increment", 1, 1)
    early.add("a", "k", "increment", 1, 2)
    early.add("b", "k", "read", None, 1)  # stale
    assert broken_rules(Counters, early) == {"linearizable"}


def test_lost_and_invented_inserts_are_found() -> None:
    def inserts(stored: dict[str, str]) -> HistoryBuilder:
        history = HistoryBuilder("inserts")
        history.add("a", "i/1", "insert", "i/1")
        history.end(history.begin("a", "i/2", "insert", "i/2"), "unknown")
        history.end(history.begin("a", "i/3", "insert", "i/3"), "fail")
        history.add("a", "i/", "list", None, [list(item) for item in stored.items()])
        return history

    assert broken_rules(Inserts, inserts({"i/1": "i/1"})) == set()
    assert broken_rules(Inserts, inserts({"i/1": "i/1", "i/2": "i/2"})) == set()
    assert broken_rules(Inserts, inserts({"i/2": "i/2"})) == {"no lost acknowledged write"}
    assert broken_rules(Inserts, inserts({"i/1": "i/1", "i/3": "i/3"})) == {"nothing happened"}
    assert broken_rules(Inserts, inserts({"i/1": "else"})) == {"no invented write"}
    assert broken_rules(Inserts, inserts({"i/1": "i/1", "i/9": "i/9"})) == {"no invented write"}
    unread = HistoryBuilder("inserts")
    unread.add("a", "i/1", "insert", "i/1")
    assert broken_rules(Inserts, unread) == {"no lost acknowledged write"}


def hold(history: HistoryBuilder, client: str, token: int, *, check: bool = True) -> None:
    """Let a client get the lock, and check whether it still holds it."""
    history.add(client, "l", "acquire", None, token)
    history.add(client, "l", "check", token, check)


@pytest.mark.parametrize("workload", [Locks, Elections])
def test_two_holders_of_a_lock_or_an_election_are_found(workload: type[Workload]) -> None:
    history = HistoryBuilder(workload.name)
    hold(history, "a", 3)
    history.add("a", "l", "release", 3)
    hold(history, "b", 7, check=False)  # lost, and the client knows it
    hold(history, "c", 9)
    assert broken_rules(workload, history) == set()
    history.add("b", "l", "check", 7, True)  # the client believes otherwise
    assert broken_rules(workload, history) == {"mutual exclusion"}

    doubled = HistoryBuilder(workload.name)
    hold(doubled, "a", 3)
    hold(doubled, "b", 3)
    assert "tokens differ" in broken_rules(workload, doubled)

    back = HistoryBuilder(workload.name)
    hold(back, "a", 5)
    hold(back, "b", 4)
    assert broken_rules(workload, back) == {"tokens grow"}
    # Two acquisitions at the same time may get their tokens in either order.
    beside = HistoryBuilder(workload.name)
    one, two = beside.begin("a", "l", "acquire"), beside.begin("b", "l", "acquire")
    beside.end(one, "ok", 5)
    beside.end(two, "ok", 4)
    assert broken_rules(workload, beside) == set()


def test_a_guarded_write_of_an_old_holder_is_found() -> None:
    history = HistoryBuilder("locks")
    hold(history, "a", 3)
    history.add("a", "l", "guarded", 3, 11)
    hold(history, "b", 7)
    history.end(history.begin("a", "l", "guarded", 3), "fail")
    assert broken_rules(Locks, history) == set()
    history.add("a", "l", "guarded", 3, 12)
    assert broken_rules(Locks, history) == {"fencing"}
    swapped = HistoryBuilder("locks")
    hold(swapped, "a", 3)
    early = swapped.begin("a", "l", "guarded", 3)
    hold(swapped, "b", 7)
    swapped.add("b", "l", "guarded", 7, 11)
    swapped.end(early, "ok", 12)  # sent in time, but applied after the write of the next holder
    assert broken_rules(Locks, swapped) == {"fencing"}


@pytest.mark.parametrize(
    ("rule", "second"),
    [
        (None, ("k", 5, "w2", 4, 6)),
        ("single activation", ("k", 3, "w2", 4, 6)),
        ("epochs grow", ("k", 2, "w2", 4, 6)),
        ("fencing", ("k", 5, "w2", 2, 6)),
    ],
)
def test_overlapping_writers_of_a_component_are_found(rule: str | None, second: tuple[object, ...]) -> None:
    history = HistoryBuilder("components")
    history.add("a", "Ledger/k", "increment", 1, 1)
    history.add("a", "writers", "writers", None, [["k", 3, "w1", 1, 3], ["other", 2, "w2", 1, 9], list(second)])
    assert broken_rules(Components, history) == ({rule} if rule else set())
    history.add("a", "Ledger/k", "increment", 1, 1)
    assert "exactly once" in broken_rules(Components, history)


def test_an_observer_that_sees_an_earlier_leader_is_found() -> None:
    history = HistoryBuilder("elections")
    hold(history, "a", 3)
    history.add("c", "l", "leader", None, 3)
    history.add("c", "l", "leader", None, None)
    hold(history, "b", 7)
    assert broken_rules(Elections, history) == set()
    history.add("c", "l", "leader", None, 3)
    assert broken_rules(Elections, history) == {"stale leader"}


def with_empty_queue(history: HistoryBuilder) -> HistoryBuilder:
    """Add that the queue was empty at the end."""
    history.add("z", "q", "size", None, 0)
    return history


def test_lost_repeated_and_reordered_items_of_a_queue_are_found() -> None:
    history = HistoryBuilder("queues")
    for value in (1, 2, 3):
        history.add("p", "q", "put", value, f"id{value}")
    history.end(history.begin("p", "q", "put", 4), "unknown")
    history.add("c", "q", "get", None, (1, 1))
    history.add("c", "q", "reject", 1)
    history.add("d", "q", "get", None, (1, 2))
    history.add("d", "q", "ack", 1)
    history.add("c", "q", "get", None, (2, 1))
    history.end(history.begin("c", "q", "ack", 2), "unknown")
    history.add("c", "q", "get", None, (3, 1))
    history.add("c", "q", "ack", 3)
    assert broken_rules(Queues, history) == {"no item is lost"}  # no client found the queue empty
    assert broken_rules(Queues, with_empty_queue(history)) == set()

    lost = HistoryBuilder("queues")
    lost.add("p", "q", "put", 1, "id1")
    assert broken_rules(Queues, with_empty_queue(lost)) == {"no item is lost"}

    doubled = HistoryBuilder("queues")
    doubled.add("p", "q", "put", 1, "id1")
    for client in "cd":
        doubled.add(client, "q", "get", None, (1, 1))
        doubled.add(client, "q", "ack", 1)
    assert broken_rules(Queues, with_empty_queue(doubled)) == {"removed once"}

    nothing = HistoryBuilder("queues")
    nothing.end(nothing.begin("p", "q", "put", 1), "fail")
    nothing.add("c", "q", "get", None, (1, 1))
    nothing.add("c", "q", "ack", 1)
    assert broken_rules(Queues, with_empty_queue(nothing)) == {"no invented item"}

    def two_items(*, together: bool = False) -> HistoryBuilder:
        """Take the second item first, while another consumer waits in vain. The items may be put ``together``."""
        history = HistoryBuilder("queues")
        one = history.begin("p", "q", "put", 1)
        if not together:
            history.end(one, "ok", "id1")
        history.add("r", "q", "put", 2, "id2")
        if together:
            history.end(one, "ok", "id1")
        waiting = history.begin("d", "q", "get")
        history.add("c", "q", "get", None, (2, 1))
        history.end(waiting, "ok", None)
        history.add("c", "q", "get", None, (1, 1))
        for value in (1, 2):
            history.add("c", "q", "ack", value)
        return with_empty_queue(history)

    assert broken_rules(Queues, two_items()) == {"first in, first out"}
    assert broken_rules(Queues, two_items(together=True)) == set()  # their order is open


def completed(history: HistoryBuilder) -> HistoryBuilder:
    """Add the end of a complete run."""
    history.record.add("phase", name="done")
    return history


def test_the_report_of_a_good_run_has_its_figures() -> None:
    history = HistoryBuilder("counters", missing={"clock": "no libfaketime"})
    history.record.add("office", node="a", role="leader", term=1)
    history.add("x", "k", "increment", 1, 1)
    history.record.add("fault", number=0, kind="kill", node="a")
    history.record.add("office", node="b", role="leader", term=2)
    history.record.add("healed", number=0, kind="kill")
    history.add("x", "k", "increment", 1, 2)
    history.record.add("instead", kind="full_disk", reason="no mount")
    history.record.add("digests", of="memory", digests={"a": {"sha256": "1"}, "b": {"sha256": "1"}})
    report = judge(completed(history).record.events)
    assert report, report.problems
    assert report.whole
    assert report.converged
    assert (report.leaders, report.terms, report.skipped) == (2, 2, {"clock": "no libfaketime"})
    assert report.instead == {"full_disk": "no mount"}
    [load], [fault] = report.loads, report.faults
    assert (load["operations"], load["ok"]) == (2, 2)
    assert (fault["kind"], fault["times"], fault["elections"]) == ("kill", 1, 1)
    assert fault["recovery_longest"] >= 0
    assert fault["outage_longest"] > 0
    assert report.document()["passed"] is True


@pytest.mark.parametrize(
    ("event", "fields", "rule"),
    [
        ("office", {"node": "b", "role": "leader", "term": 1}, "one leader per term"),
        ("digests", {"of": "disk", "digests": {"a": {"sha256": "1"}, "b": {"sha256": "2"}}}, "convergence"),
        ("digests", {"of": "disk", "digests": {"a": {"sha256": "1"}, "b": {"error": "gone"}}}, "convergence"),
        ("odd", {"what": "flip", "node": "a", "error": "it started"}, "unexpected: flip"),
    ],
)
def test_an_unexpected_event_fails_the_run(event: str, fields: dict[str, object], rule: str) -> None:
    history = HistoryBuilder("counters")
    history.record.add("office", node="a", role="leader", term=1)
    history.record.add(event, **fields)
    report = judge(completed(history).record.events)
    assert [problem.rule for problem in report.problems] == [rule]
    assert report.document()["passed"] is False


def test_a_cluster_that_does_not_recover_fails_the_run() -> None:
    history = HistoryBuilder("counters")
    history.record.add("fault", number=0, kind="pause", node="a")
    history.record.add("healed", number=0, kind="pause")
    for event in history.record.events:
        event["t"] -= RECOVERY_SECONDS + 1  # move the fault into the past
    history.add("x", "k", "increment", 1, 1)
    report = judge(completed(history).record.events)
    assert [problem.rule for problem in report.problems] == ["recovery"]


def test_an_interrupted_run_is_judged_without_its_end() -> None:
    history = HistoryBuilder("inserts")
    history.add("a", "i/1", "insert", "i/1")
    report = judge(history.record.events)
    assert report
    assert not report.whole
    assert report.converged is None


@pytest.mark.parametrize(
    ("fault", "what", "asked", "passes"),
    [
        ("rollback", "rollbacks", 1.5, True),
        ("rollback", "missing", 1.5, True),
        ("rollback", "differs", 1.5, False),
        ("rollback", "rollbacks", 2.5, False),
        ("kill", "rollbacks", 1.5, False),
        ("kill", "missing", 1.5, False),
    ],
)
def test_only_a_rollback_excuses_an_alarm(fault: str, what: str, asked: float, passes: bool) -> None:
    events = [
        {"t": 0.0, "event": "begin"},
        {"t": 1.0, "event": "fault", "number": 0, "kind": fault, "node": "a"},
        {"t": 2.0, "event": "healed", "number": 0, "kind": fault},
        {"t": 3.0, "event": "alarm", "node": "a", "what": what, "count": 1, "asked": asked},
    ]
    assert [problem.rule for problem in judge(events).problems] == ([] if passes else ["no false alarm"])
