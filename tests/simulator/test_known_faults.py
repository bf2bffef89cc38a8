"""A story for each fault that is not mended yet. When one passes, move it to ``test_found_faults.py``."""

import pytest

from simulator.known_faults import KNOWN_FAULTS, fault_of
from simulator.play import judge
from simulator.story import Event, Node, Story

START = Event(0, "start", run="A/r1")
FAILS = Node("step", plan=("fail",), attempts=1)
RELEASE = [Node("step", seconds=0.3)]
STORIES = {
    "unloading runs a finally block under an attempt": Story(
        {"A": Node("workflow", [Node("step", seconds=3)], sets_tenant=True)}, [START, Event(1, "deploy")]
    ),
    "a declared error that cannot be stored is retried": Story(
        {"A": Node("workflow", [Node("step", plan=("decline with a huge error",))])}, [START]
    ),
    "a failed run drops a signal": Story(
        {"A": Node("workflow", [FAILS, Node("signal")])},
        [START, Event(1, "send", run="A/r1", how="signal")],
        accounts={},
    ),
    "a clean-up is cut short: q.map": Story(
        {
            "A": Node(
                "workflow",
                [Node("wait_for", [Node("map", [Node("finally", [Node("step", seconds=3)], RELEASE)], count=4)])],
            )
        },
        [START],
    ),
    "a clean-up is cut short: gather": Story(
        {
            "A": Node(
                "workflow",
                [Node("gather", [Node("finally", [Node("signal")], [Node("sleep"), *RELEASE])], [Node("signal")])],
            )
        },
        [START, Event(1, "cancel", run="A/r1")],
    ),
    "a parent gets the outcome of another child: a shared id": Story(
        {
            "A": Node("workflow", [Node("repeat", [Node("child", is_shared=True), Node("sleep", seconds=4)])]),
            "B": Node("workflow", [Node("step", seconds=1)], retention=0.5),
        },
        [START, Event(0, "start", run="B/daily", cue="erased", delay=2.7)],
    ),
    "a parent gets the outcome of another child: a repair": Story(
        {
            "A": Node("workflow", [Node("step"), Node("child"), Node("decline")]),
            "B": Node("workflow", [Node("step", seconds=1)], retention=0.5),
        },
        [START, Event(4, "resume", run="A/r1", from_step=1)],
    ),
    "a failure overtakes a cancel in a move": Story(
        {"A": Node("workflow", [Node("gather", [FAILS], RELEASE, return_exceptions=True, reraises=True)])},
        [START, Event(0, "cancel", run="A/r1", cue="attempt"), Event(0, "stop", cue="attempt", delay=0.2)],
        store="database",
        commit_latency=0.15,
    ),
    "the key of a signal outlives its run": Story(
        {"A": Node("workflow", [Node("signal")], retention=0.5)},
        [
            START,
            Event(1, "signal", run="A/r1", key=1),
            Event(4, "start", run="A/r1"),
            Event(5, "signal", run="A/r1", key=1),
        ],
    ),
    "a resumed run fails again with an old failure: its handler has failed too": Story(
        {"A": Node("workflow", [Node("try", [FAILS], [FAILS], raises=True)])}, [START, Event(1, "resume", run="A/r1")]
    ),
    "a resumed run fails again with an old failure: q.map": Story(
        {
            "A": Node(
                "workflow",
                [Node("map", [Node("finally", [FAILS], RELEASE)], count=5)],
            )
        },
        [START, Event(3, "resume", run="A/r1")],
    ),
    "an older worker refuses a new signal": Story(
        {
            "A": Node(
                "workflow",
                [Node("patch", [Node("child", how="start"), Node("child", how="signal", name="extra")], [])],
                slots=4,
            ),
            "B": Node("workflow", [Node("sleep", seconds=3)], slots=4),
        },
        [Event(0, "deploy", is_canary=True), *(Event(1, "start", run=f"A/r{number}") for number in range(8))],
    ),
}


class KnownFaultError(AssertionError):
    """A story breaks a law in the way that its name says."""


@pytest.mark.xfail(raises=KnownFaultError, strict=True)
@pytest.mark.parametrize("name", STORIES)
def test_story_keeps_the_laws(name):
    violations = judge(STORIES[name]).violations
    assert {fault_of(violation) for violation in violations} <= {name.partition(": ")[0]}, violations
    if violations:
        raise KnownFaultError(violations[0])


def test_each_known_fault_has_a_story():
    assert {name.partition(": ")[0] for name in STORIES} == {fault.name for fault in KNOWN_FAULTS}
