"""The laws detect bugs that are put into ``enqueue`` and into the relay of an outbox."""

import collections

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.bugs.planted_bugs import RELAY_BUGS
from simulator.generating.generator import generate
from simulator.playing.play import judge
from simulator.searching import selection
from simulator.stories.story import Event, Node, Story
from simulator.subjects import arrivals

ENQUEUING = "quorate.app.tasks.intake.enqueuing"
NEW_ROWS = "quorate.app.tasks.new_rows"


def story(*events, retention=0, **settings):
    return Story({"T": Node("task", [Node("step")], retention=retention)}, list(events), queues={}, **settings)


ENQUEUE, DELAYED = Event(0.1, "enqueue", run="T/e1"), Event(0.1, "enqueue", run="T/e1", after=2)
BUGS = {
    "an acknowledged row has a run": (
        Edit(ENQUEUING, "for row in self._rivals:", "for row in ():"),
        story(ENQUEUE, Event(0.5, "enqueue", run="T/e1"), retention=5),
    ),
    "the age of a run counts from its row": (
        Edit(NEW_ROWS, "enqueued = now if", "enqueued = now - 1 if"), story(ENQUEUE),
    ),
    "after= counts from send": (Edit(NEW_ROWS, "due = enqueued + options.after", "due = enqueued + 1"), story(DELAYED)),
    "after= does not end early": (Edit(NEW_ROWS, "if due > now else", "if False else"), story(DELAYED)),
}  # fmt: skip


@pytest.mark.parametrize("rule", BUGS)
def test_law_sees_a_bug_of_enqueue(rule):
    edit, story = BUGS[rule]
    assert not judge(story).violations
    with applied(Mutation(rule, rule, "", (edit,))):
        assert rule in {violation.rule for violation in judge(story).violations}


@pytest.mark.parametrize("bug", RELAY_BUGS, ids=lambda bug: bug.name)
def test_seed_of_the_gate_catches_a_planted_bug(bug):
    seeds = [selection.read_catching_seeds()[bug.name], *arrivals.SEEDS]
    with applied(bug):
        laws = (violation.law for seed in seeds for violation in judge(generate(seed)).violations)
        assert any(law in ("arrival", "once") for law in laws), "run `tests/nightly/app_stories choose`"


def test_task_is_erased_after_its_worker_has_stopped():
    assert not judge(story(ENQUEUE, Event(1, "stop"), retention=3)).violations


def test_about_half_of_the_requested_tasks_are_enqueued():
    counts = collections.Counter(
        event.action
        for story in map(generate, range(400))
        for event in story.events
        if event.action in ("start", "execute", "enqueue") and story.workflows[event.options["run"][0]].kind == "task"
    )
    assert 0.4 < counts["enqueue"] / counts.total() < 0.6
