"""The checks of transfers and reminders accept right histories, and name the rule that a wrong one breaks."""

import pytest

from quorate.testing.torture.journal import OPENING, Line
from quorate.testing.torture.workloads import WORKLOADS
from testing.torture.histories import HistoryBuilder


def account(name, other, ids, cents):
    journal = [Line(number, id, other, cents, OPENING.balance + number * cents) for number, id in enumerate(ids, 1)]
    return name, journal[-1], journal


@pytest.mark.parametrize(
    ("sent", "received", "second", "rules"),
    [
        ("xy", "xy", "ok", set()),
        ("xy", "xy", "unknown", set()),
        ("x", "x", "unknown", set()),
        ("x", "x", "ok", {"durability"}),
        ("xy", "xy", "fail", {"true errors"}),
        ("xy", "yx", "ok", {"once and in order"}),
        ("xy", "x", "ok", {"once and in order", "constant sum"}),
        ("xy", "xyy", "ok", {"once and in order", "constant sum"}),
        ("xyy", "xyy", "ok", {"exactly once"}),
    ],
)
def test_transfers(sent, received, second, rules):
    history = HistoryBuilder("bank")
    for line, outcome in zip(account("a", "b", "xy", -5)[2], ("ok", second), strict=True):
        history.end(history.begin("c", "a", "transfer", [line.id, "b", 5]), outcome, list(line))
    history.add("c", "all", "audit", result=[account("a", "b", sent, -5), account("b", "a", received, 5)])
    assert {problem.rule for problem in WORKLOADS["bank"].check(history.operations())} == rules


@pytest.mark.parametrize("kept", [slice(0, 1), slice(1, 2)])
def test_balance_without_its_journal_line_is_found(kept):
    history, (name, last, journal) = HistoryBuilder("bank"), account("a", "b", "xy", 5)
    history.add("c", "all", "audit", result=[(name, last, journal[kept])])
    assert "one commit" in {problem.rule for problem in WORKLOADS["bank"].check(history.operations())}


@pytest.mark.parametrize(
    ("outcome", "note", "is_wrong"),
    [
        ("ok", "delivered", False), ("unknown", None, False), ("ok", None, True), ("unknown", "set", True),
        ("fail", "delivered", True), ("unknown", "stored without its note", True),
    ],
)  # fmt: skip
def test_reminders(outcome, note, is_wrong):
    history = HistoryBuilder("reminders")
    history.end(history.begin("c", "a", "remind", "1"), outcome)
    history.add("c", "all", "read", result=[["1", note]] if note else [])
    assert bool(WORKLOADS["reminders"].check(history.operations())) == is_wrong


@pytest.mark.parametrize("workload", ["bank", "reminders"])
def test_history_without_a_final_read_proves_nothing(workload):
    assert WORKLOADS[workload].check([])


@pytest.mark.parametrize(
    ("received", "total", "rules"),
    [
        (3, 1, set()),
        (3, 2, set()),
        (2, 1, {"once and in order"}),
        (-3, 1, {"once and in order"}),
        (3, 0, {"true errors"}),
        (3, 3, {"true errors"}),
    ],
)
def test_pressure(received, total, rules):
    history = HistoryBuilder("pressure")
    for outcome in "ok", "unknown", "fail":
        history.end(history.begin("c", "crowded", "add", None), outcome, 1)
    history.add("c", "all", "audit", result=[["0", "quick", 3, received]])
    history.add("c", "crowded", "total", result=total)
    assert {problem.rule for problem in WORKLOADS["pressure"].check(history.operations())} == rules


@pytest.mark.parametrize(
    ("outcome", "effects", "rules"),
    [
        ("ok", [True], set()),
        ("unknown", [], set()),
        ("ok", [], {"exactly once"}),
        ("unknown", [True, True], {"exactly once"}),
        ("fail", [True], {"true errors"}),
        ("ok", [False], {"one commit"}),
    ],
)
def test_erasure(outcome, effects, rules):
    history = HistoryBuilder("erasure")
    history.end(history.begin("c", "a", "post", "1"), outcome)
    history.add("c", "all", "audit", result=[["1", effects]])
    assert {problem.rule for problem in WORKLOADS["erasure"].check(history.operations())} == rules
