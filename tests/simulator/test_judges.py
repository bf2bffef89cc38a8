"""Each invariant in ``laws/`` detects a bug that is introduced on purpose, and a failure is shrunk and reported."""

import pytest

from app.support.interpreted import interpreted
from quorate import op
from quorate.app.cleanup import sweeps
from quorate.app.stores import cluster
from quorate.app.workflows.journal.output_log import OutputLog
from simulator.bugs.mutations import applied
from simulator.bugs.old_bugs import OLD_BUGS
from simulator.generating.generator import generate
from simulator.playing.play import judge
from simulator.searching import hunt, search
from simulator.stories.story import Event, Node, Story

MUTATIONS = {mutation.name: mutation for mutation in OLD_BUGS}
START = Event(0, "start", run="A/r1")


def story(statements, *events, options=None, **settings):
    return Story({"A": Node("workflow", statements, **options or {})}, list(events), **settings)


FAILING = Node("step", attempts=2, plan=("fail",) * 2, on_exhausted="stuck")
OLD_BUG_OF_EACH_LAW = {
    "once": ("stop-repeats-step", story([Node("step", seconds=5)], START, Event(1, "stop"))),
    "same story": ("run-rounds-unlike-step", story([Node("now"), Node("step")], START)),
    "progress": (
        "changed-type-makes-run-stuck",
        story([Node("step", takes_order=True), Node("sleep", seconds=4)], START, Event(1, "deploy")),
    ),
    "cancel": ("run-starts-after-deadline", story([Node("step")], Event(0, "start", run="A/r1", deadline=0))),
    "time": (
        "repaired-wait-times-out-at-once",
        story([Node("signal", timeout=1)], START, Event(3, "resume", run="A/r1", from_step=1)),
    ),
    "permits": (
        "operator-erases-limit",
        story(
            [Node("sleep", seconds=3)], START, Event(0.1, "start", run="A/r2"), Event(1, "erase", run="limit:gate/"),
            options={"limit": True}, gate={"concurrency": 1},
        ),
    ),
    "readers": (
        "item-of-bug-replaces-right-one",
        story([Node("finally", [Node("bug", until=2), Node("emit")], [Node("emit")])], START, Event(1, "deploy")),
    ),
    "truth": ("ended-run-stays-among-problems", story([FAILING], START, Event(1, "end", run="A/r1"))),
    "nothing stays": ("ended-run-stays-among-problems", story([FAILING], START)),
}  # fmt: skip
"""For each law: the name of a fixed bug in ``old_bugs.py``, and a story that breaks the law if the bug is put back."""
BESIDE_A_FAILURE = Node(
    "gather", [Node("step", attempts=1, plan=("fail",) * 2), Node("emit")], [Node("step", seconds=0.3), Node("emit")],
    return_exceptions=True, reraises=True,
)  # fmt: skip
RARE_OLD_BUGS = {
    "stored-signal-loses-to-timeout": story(
        [Node("bug", until=2), Node("signal", timeout=0.3)], START, Event(1, "signal", run="A/r1"), Event(2, "deploy")
    ),
    "changed-type-refuses-open-call": story(
        [Node("call", takes_order=True, seconds=0.3)], START, Event(0.2, "kill", cue="landed", of="Account/"),
        Event(0.5, "deploy", version=3), accounts={},
    ),
    "repair-behind-gap-loses-items": story(
        [BESIDE_A_FAILURE], START, Event(1, "resume", run="A/r1"), Event(2, "resume", run="A/r1", from_step=2)
    ),
}  # fmt: skip
"""A story for each fixed bug that so few seeds catch that a small change of timing may leave none in the gate."""


def broken_laws(story):
    return {violation.law for violation in judge(story).violations}


@pytest.mark.parametrize("law", OLD_BUG_OF_EACH_LAW)
def test_judge_sees_an_old_bug(law):
    name, story = OLD_BUG_OF_EACH_LAW[law]
    assert broken_laws(story) == set()
    with applied(MUTATIONS[name]):
        assert law in broken_laws(story)


@pytest.mark.parametrize("name", RARE_OLD_BUGS)
def test_story_catches_a_rare_old_bug(name):
    assert broken_laws(RARE_OLD_BUGS[name]) == set()
    with applied(MUTATIONS[name]):
        assert broken_laws(RARE_OLD_BUGS[name])


def go_on_before_the_commit(driver, commit):
    """A faulty ``Driver._submit``, which reports the commit as stored without waiting for the store."""
    driver.stored.submit(commit)
    driver._after_write(commit)
    driver._on_commit(commit, None)


async def leave_call_open(attempt, error):
    """A faulty ``Attempt._skip_call``, which lets a call that the run has given up still take effect."""
    attempt.entry.until = None


async def hold_nothing(state, name):
    # A faulty hold_result(), which lets a call's result expire although its run may still repeat the call.
    return None


def ignore_options(run, options, limit_token):
    return None


WORKFLOWS = "quorate.app.workflows"
NEW_BUGS = {
    "a step follows an outcome that is not stored": (
        (f"{WORKFLOWS}.operations.driver.Driver._submit", go_on_before_the_commit),
        "durable first",
        story([Node("step"), Node("step")], START),
    ),
    "a call that is given up is not settled": (
        (f"{WORKFLOWS}.attempts.attempt.Attempt._skip_call", leave_call_open),
        "once",
        story([Node("call", seconds=1.0)], START, Event(0.5, "cancel", run="A/r1"), accounts={}),
    ),
    "the result of an open call expires": (
        (sweeps, "hold_result", hold_nothing),
        "once",
        story(
            [Node("call", seconds=1.0)], START, Event(0.5, "spoil", cue="commit", of="A/r1", fate="refused"),
            Event(1.05, "pass_hours", hours=30), accounts={},
        ),
    ),
    "a start loses its deadline": (
        (f"{WORKFLOWS}.machine.requests._apply_options", ignore_options),
        "truth",
        story([], Event(0, "start", run="A/r1", deadline=1)),
    ),
    "a child does not wait for after=": (
        (f"{WORKFLOWS}.machine.requests._apply_options", ignore_options),
        "time",
        Story({"A": Node("workflow", [Node("child", after=5)]), "B": Node("workflow", [])}, [START]),
    ),
    "the items of a failed attempt stay": (
        (OutputLog, "has_items_of", lambda log, key: False),
        "readers",
        story([Node("step", emits=2, plan=("fail", "fail"), attempts=2)], START),
    ),
    "a commit has no fence": (
        (cluster, "_fence", lambda prefix, *claim: op.missing("nothing").encoded(prefix)),
        "placement",
        story(
            [], Event(0, "spoil", cue="commit", fate="slow", seconds=7.0), Event(0, "pause", cue="commit", seconds=9.0),
            Event(1, "call", method="add_plainly"), Event(2, "join"), accounts={},
        ),
    ),
}  # fmt: skip
"""For each invented bug: the ``monkeypatch.setattr`` arguments that cause it, the law that it breaks, and a story."""


@pytest.mark.parametrize("name", NEW_BUGS)
def test_judge_sees_a_new_bug(name, monkeypatch):
    patch, law, story = NEW_BUGS[name]
    assert broken_laws(story) == set()
    with interpreted():
        monkeypatch.setattr(*patch)
        assert law in broken_laws(story)


@pytest.mark.parametrize("name", [mutation.name for mutation in OLD_BUGS if mutation.edits])
def test_old_bug_can_be_put_back(name):
    with applied(MUTATIONS[name]):
        pass


@pytest.mark.timeout(1800)
def test_failure_is_found_shrunk_and_reported():
    mutations = [MUTATIONS["map-fails-with-eager-tasks"], MUTATIONS["run-rounds-unlike-step"]]
    seeds = (seed for seed in search.DEFAULT_SEEDS if any(node.kind == "now" for node in generate(seed).nodes()))
    seed, caught_bugs = next((seed, caught_bugs) for seed in seeds if (caught_bugs := hunt.caught_by(mutations, seed)))
    assert list(caught_bugs) == ["run-rounds-unlike-step"]
    with applied(mutations[1]):
        text = search.describe_failure(seed, caught_bugs[mutations[1].name], mutations[1].name)
        parts = dict(part.split("\n\n", 1) for part in text.split("## ")[1:])
        short = eval(parts["To keep it in test_found_faults.py"])
        assert broken_laws(short) == {"same story"}
    assert (len(short.events), sum(len(workflow.blocks[0]) for workflow in short.workflows.values())) <= (1, 2)
    assert "Decimal(1) / 3" in parts["The program"]
    assert parts["To repeat it"].strip() == f"{search.COMMAND} tell {seed} --mutation run-rounds-unlike-step"


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (story([Node("stp")]), "kind of node: 'stp'"),
        (story([Node("step", second=5)]), "option of a step: 'second'"),
        (story([Node("step", plan=["fails"])]), "word of a plan: 'fails'"),
        (story([], Event(0, "kil")), "action: 'kil'"),
        (story([], Event(0, "start", run="A/r1", dedline=1)), "option of start: 'dedline'"),
        (story([], Event(0, "start", run="r1")), "beginning of a run's name: 'r1'"),
        (story([], Event(0, "kill", cue="atempt")), "cue: 'atempt'"),
        (story([], Event(0, "spoil")), "cue of spoil: None"),
        (story([], store="postgres"), "store: 'postgres'"),
        (story([], gate={"concurency": 1}), "bound of a limit: 'concurency'"),
    ],
)
def test_story_with_an_unknown_name_is_refused(wrong, message):
    with pytest.raises(ValueError, match=f"unknown {message}; use one of: "):
        judge(wrong)


def test_events_that_do_not_happen_are_listed():
    late, uncued = Event(12, "kill"), Event(0, "kill", cue="stuck")
    assert list(map(str, judge(story([], START, late, uncued)).missed)) == [str(late), str(uncued)]
