"""Written stories for planted bugs that few seeds catch. Unlike a seed, they do not depend on the workers' timing."""

import pytest

from simulator.bugs.mutations import applied
from simulator.bugs.planted_bugs import PLANTED_BUGS
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story
from simulator.subjects import bursts, chains, enqueuing, stalls

MUTATIONS = {mutation.name: mutation for mutation in PLANTED_BUGS}
START = Event(0, "start", run="A/r1")
ONLY_ATTEMPT_FAILS = Node("step", seconds=2, attempts=1, plan=("fail",))
KEPT_FOR_RETENTION = "a run is kept for its retention"
WITHIN_POLICY = "counted attempts do not exceed the policy"

STORIES = {
    "the commit of a failure is refused, and a session ends before another failure": (
        Story(
            {"A": Node("workflow", [ONLY_ATTEMPT_FAILS], retention=5)},
            [
                START, Event(0.5, "spoil", cue="commit", of="A/r1", fate="refused"),
                Event(4, "start", run="A/r2"), Event(4.5, "end_session"),
            ],
            seconds=5,
        ),
        {"fetched-result-forgets-failure": WITHIN_POLICY},
    ),
    "a step fails without a session, while the commit of another one hangs": (
        Story(
            {"A": Node("workflow", [Node("gather", [Node("step", seconds=0.6)], [ONLY_ATTEMPT_FAILS])], retention=5)},
            [START, Event(0.3, "spoil", cue="commit", of="A/r1", fate="slow", seconds=7), Event(0.7, "end_session")],
            seconds=1,
        ),
        {"kept-result-forgets-failure": WITHIN_POLICY},
    ),
    "more groups wait than fit into a turn": (
        Story(
            {"T": Node("task", [Node("step")], retention=0)},
            [Event(0, "enqueue", run="T/", count=9, group=group) for group in "xyz"],
            queues={"concurrency": 4}, message_seconds=0.5, seconds=1,
            knobs=enqueuing.NARROW_RELAY | {"tasks.intake.turns.LANES_PER_TURN": 1},
        ),
        {"relay-forgets-next-lane": "groups take turns"},
    ),
    "runs end while the store is crowded, and afterward": (
        Story(
            {
                "A": Node("workflow", [Node("step")], retention=50, min_retention=0),
                "B": Node("workflow", [ONLY_ATTEMPT_FAILS], retention=50, min_retention=0),
            },
            [START, Event(0, "start", run="B/r1"), Event(0, "crowd_store", seconds=8), Event(11, "start", run="A/r2")],
            seconds=14,
        ),
        {
            "early-erasure-takes-failed-runs": KEPT_FOR_RETENTION,
            "early-erasure-does-nothing": "a crowded store erases runs early",
            "early-erasure-never-stops": KEPT_FOR_RETENTION,
        },
    ),
    "an outcome is slow to reach its parent in a crowded store": (
        Story(
            {
                "A": Node("workflow", [Node("child")], retention=50),
                "B": Node("workflow", [Node("step", seconds=1)], retention=50, min_retention=0),
            },
            [
                START, Event(0, "crowd_store", seconds=10),
                *(Event(0.5, "spoil", cue="commit", of="A/r1", fate="refused", skip=skip) for skip in range(6)),
            ],
            seconds=20,
        ),
        {"early-erasure-ignores-undelivered-outcome": KEPT_FOR_RETENTION},
    ),
    "a task enqueues another one during an outage": (
        chains.build_story("task", {"seconds": 1, "asks": ["enqueue"]}, [Event(0.5, "outage", seconds=8)], workers=1),
        {"request-does-not-wait": "a request waits for the end of an outage"},
    ),
    "a call is stored without an answer, and a long outage follows": (
        chains.build_story(
            "task", {"seconds": 1, "asks": ["add"]},
            [
                Event(0, "spoil", cue="commit", of="Account/", seconds=0.0),
                Event(0, "take_store_down", cue="landed", of="Account/", seconds=183),
                Event(2, "pass_hours", hours=0.05),
                *(Event(3.9 + number / 50, "call") for number in range(10)),
            ],
            workers=1, store="database",
        ),
        {"result-expires-during-outage": "an effect is stored once"},
    ),
    "tasks are started while their dispatcher is frozen": (
        stalls.build_story(
            [
                Event(3, "pause", worker="dispatcher", seconds=4),
                *(Event(3.1, "start", run=f"T/r{number}") for number in range(9)),
            ],
            knobs={stalls.MARK_KNOB: 5.0},
        ),
        {"roster-ignores-stall-marks": "a stalled worker stops no queue", "stall-mark-stays": "a stall mark expires"},
    ),
    "the author of a stall mark dies": (
        stalls.build_story(
            [
                Event(3, "pause", worker="dispatcher", seconds=2),
                *(Event(3.1, "start", run=f"T/r{number}") for number in range(6)),
                Event(6, "kill", worker="dispatcher"),
            ],
            workers=2, seconds=7,
        ),
        {"stall-mark-outlives-author": "a stall mark ends with the session of its author"},
    ),
    "tasks are enqueued in an idle app whose relay is frozen": (
        stalls.build_story(
            [Event(6, "pause", worker="relay", seconds=4), Event(6.1, "enqueue", run="T/", count=6)]
        ),
        {"deputy-does-nothing": "a stalled relay delays only its own runs"},
    ),
    "the relay freezes while a failed start is a message, and a second row for that id follows": (
        stalls.build_story(
            [
                *(Event(2, "spoil", cue="commit", of="T/r2", fate="refused", skip=skip) for skip in range(4)),
                Event(2, "pause", cue="commit", of="T/r2", skip=3, worker="relay", seconds=4),
                Event(2, "enqueue", cue="commit", run="T/r2", skip=3),
                Event(3, "enqueue", run="T/r2"),
            ],
        ),
        {"deputy-overtakes-message": "the first row of an id wins"},
    ),
    "one worker gets a slow task, and its share of quick ones": (
        bursts.story_of_tasks(
            [Event(3, "start", run=f"{bursts.OTHER}/slow"), Event(3.1, "enqueue", run=f"{bursts.QUICK}/", count=6)],
            other_seconds=2,
        ),
        {"start-is-held-behind-slow-task": "no task waits while a worker has room"},
    ),
    "the start of a run that has got its permit directly is lost": (
        bursts.story_of_runs(
            [Event(3, "spoil", cue="commit", of="A/r1", fate="refused"), Event(3.1, "start", run="A/r1")]
        ),
        {"direct-holder-is-not-checked": "every holder is alive"},
    ),
    "a run outlasts the check of its permit, and its worker dies as it ends": (
        bursts.story_of_runs(
            [
                Event(3, "start", run="A/r1"), Event(3.1, "cancel", run="A/r2", cue="running", of="A/r2", delay=2),
                Event(3.2, "start", run="A/r2"), Event(4, "kill", cue="canceled", down=0.1),
            ],
            statements=[Node("step", seconds=12)], workers=1,
        ),
        {"checked-run-sends-no-leave": "every holder is alive"},
    ),
    "the limit's server dies just after it has granted a permit directly": (
        bursts.story_of_runs(
            [Event(3, "start", run="B/r1"), Event(3.1, "kill", down=0.1), Event(3.5, "start", run="A/r2")],
            workers=1, gate={"concurrency": 1},
        ),
        {"direct-holder-is-not-stored": "concurrency holds"},
    ),
}  # fmt: skip
"""Each story with the bugs that it catches, and the rule that each of them breaks."""


@pytest.mark.parametrize("title", STORIES)
def test_story_keeps_the_laws(title):
    verdict = judge(STORIES[title][0])
    assert verdict.violations == verdict.missed == []


@pytest.mark.parametrize(
    ("story", "bug", "rule"),
    [pytest.param(story, bug, rule, id=bug) for story, rules in STORIES.values() for bug, rule in rules.items()],
)
def test_story_catches_a_planted_bug(story, bug, rule):
    with applied(MUTATIONS[bug]):
        assert rule in {violation.rule for violation in judge(story).violations}
