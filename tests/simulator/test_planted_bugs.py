"""Written stories for planted bugs that few seeds catch. Unlike a seed, they do not depend on the workers' timing."""

import pytest

from simulator.bugs.mutations import applied
from simulator.bugs.planted_bugs import PLANTED_BUGS
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story
from simulator.subjects import bursts, chains, stalls

MUTATIONS = {mutation.name: mutation for mutation in PLANTED_BUGS}
START = Event(0, "start", run="A/r1")
ONLY_ATTEMPT_FAILS = Node("step", seconds=2, attempts=1, plan=("fail",))
KEPT_FOR_RETENTION = "a run is kept for its retention"
WITHIN_POLICY = "counted attempts do not exceed the policy"
ONCE = "a committed row takes effect once"
HAS_CAUSE = "a repeated attempt has a cause"
RELAY_CANNOT_COMMIT = [Event(1, "spoil", cue="commit", of="outbox:", fate="refused", skip=skip) for skip in range(1, 7)]


def outbox_story(kind, count, *events, at=1, **settings):
    """Return a story in which an outbox starts runs that are erased at once."""
    node = Node("task", [Node("step")], retention=0) if kind == "task" else Node(kind, [], retention=0, slots=4)
    starts = [Event(at, "transact", starts=f"A/e{number}") for number in range(count)]
    return Story({"A": node}, [*events, *starts], outbox={}, knobs={"database.relay.IDLE_SECONDS": 0.5}, **settings)


def task_story(step, *events, **settings):
    """Return a story with one run of a task. It starts when the workers know that there has been no outage."""
    workflows = {"T": Node("task", [Node("step", **step)], retention=50)}
    return Story(workflows, [*events, Event(10, "enqueue", run="T/r1")], **{"workers": 2, "seconds": 12} | settings)


def during_attempt(action, **options):
    return Event(0, action, cue="attempt", delay=0.5, **options)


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
    "the commit of a result is refused": (
        Story(
            {"A": Node("workflow", [Node("step", seconds=1)], retention=5)},
            [START, Event(0.5, "spoil", cue="commit", of="A/r1", fate="refused")],
        ),
        {"failed-commit-loses-result": HAS_CAUSE},
    ),
    "a run moves during its step, and its owners lose their connection": (
        Story(
            {"A": Node("workflow", [Node("step", seconds=6)], retention=5)},
            [START, during_attempt("drain", seconds=9), Event(4, "reset")], workers=2,
        ),
        {"network-error-voids-token": "attempts of a step do not overlap"},
    ),
    "a relay cannot store that it has started a task": (
        outbox_story("task", 1, *RELAY_CANNOT_COMMIT, seconds=20), {"erasure-ignores-source": ONCE},
    ),
    "a relay cannot store that it has started a workflow": (
        outbox_story("workflow", 1, *RELAY_CANNOT_COMMIT, seconds=20), {"erasure-does-not-wait-for-row": ONCE},
    ),
    "the starts of a former relay arrive after their runs were erased": (
        outbox_story(
            "workflow", 3, Event(2, "isolate", worker="outbox", seconds=4),
            Event(2.8, "pause", worker="outbox", seconds=4), Event(2.8, "end_session", worker="outbox"),
            at=2, workers=3,
        ),
        {"owner-does-not-check-row": ONCE},
    ),
    "a relay gets no answer to its starts, and cannot deliver them as messages": (
        outbox_story(
            "workflow", 3, Event(0, "isolate", worker="outbox", cue="completed", seconds=13),
            Event(0, "reset", worker="outbox", cue="completed"), workers=3,
        ),
        {"erasure-does-not-wait-for-message": ONCE},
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
    "a worker comes back with a result, while another one repeats its task": (
        task_story(
            {"seconds": 2, "plan": ("succeed", "linger")}, during_attempt("cut_off", seconds=20), frozen_seconds=(3,)
        ),
        {"outcome-ignores-claim": "an outcome needs its claim"},
    ),
    "a worker is frozen for longer than its session lasts": (
        task_story({"seconds": 2}, during_attempt("pause", seconds=12)),
        {"rescue-ignores-frozen-seconds": HAS_CAUSE},
    ),
    "a worker dies during a task": (
        task_story({"seconds": 2}, during_attempt("kill")),
        {"dead-worker-keeps-claim": "a run goes on when the wait for its worker is over"},
    ),
    "the answer to a claim is lost": (
        task_story({}, Event(10, "spoil", cue="claim", seconds=0.0), workers=1),
        {"lost-claim-is-never-given-back": "an open step is attempted"},
    ),
    "a task ignores its cancel": (
        task_story({"seconds": 3, "is_stubborn": True}, during_attempt("cancel", run="T/r1")),
        {
            "cancel-misses-executor": "a cancel reaches the executor",
            "result-overrides-cancel": "a cancel reaches the code",
        },
    ),
    "a delay ends while the oldest worker is frozen": (
        stalls.build_story([Event(5, "enqueue", run="T/r1", after=1), Event(5.5, "pause", worker="keeper", seconds=4)]),
        {"second-keeper-does-nothing": "the pause of a task ends on time, whatever the clocks"},
    ),
    "the worker that has won all claims freezes": (
        stalls.build_story(
            [
                *(Event(1 + number / 2, "start", run=f"T/r{number}", via=0) for number in range(6)),
                Event(5, "pause", worker=0, seconds=4), Event(5.1, "enqueue", run="T/last"),
            ],
            workers=2,
        ),
        {"losing-worker-stops-looking": "a stalled worker stops no queue"},
    ),
    "a step that has started a task is resumed after hours": (
        Story(
            {
                "A": Node("workflow", [Node("step", starts=1, attempts=1, plan=("fail",), on_exhausted="stuck")]),
                "B": Node("task", [Node("step")], retention=0),
            },
            [START, *(Event(at, "pass_hours") for at in (3, 5)), Event(8, "resume", run="A/r1")],
        ),
        {"erasure-ignores-origin": "a retry starts no task twice"},
    ),
    "the outcome of a task is slow to reach its parent": (
        Story(
            {"A": Node("workflow", [Node("child")]), "B": Node("task", [Node("step", seconds=1)], retention=0)},
            [START, *(Event(0.5, "spoil", cue="commit", of="A/r1", fate="refused", skip=skip) for skip in range(6))],
            seconds=20,
        ),
        {"erasure-ignores-parents": KEPT_FOR_RETENTION},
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
