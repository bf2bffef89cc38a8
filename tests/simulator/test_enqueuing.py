"""The laws detect bugs that are put into ``enqueue`` and its relay."""

import collections

import pytest

from quorate.app.delivery.relay import Relay
from quorate.app.delivery.row_starts import RowSources
from quorate.app.tasks.intake import relay
from quorate.app.workflows.journal.records import StartOptions
from simulator.bugs.mutations import applied
from simulator.bugs.planted_bugs import RELAY_BUGS
from simulator.generating.generator import generate
from simulator.playing.play import judge
from simulator.searching import selection
from simulator.stories.story import Event, Node, Story
from simulator.subjects import arrivals, enqueuing


async def erase_before_the_row_is_gone(self, workflow, rows):
    return set()


async def delete_before_the_commit(self, rows):
    await self._delete([row.id for row in rows])
    await Relay._store_messages(self, rows)


def story(*events, retention=0, **settings):
    return Story({"T": Node("task", [Node("step")], retention=retention)}, list(events), queues={}, **settings)


ENQUEUE, LONG_DEATH = Event(0.1, "enqueue", run="T/e1"), Event(0, "kill", down=4.0)
LOST_COMMIT = Event(0, "spoil", cue="commit", of=f"{relay.RELAY}/", fate="lost", seconds=0.3)
BUGS = {
    "twice": (
        "a row gets only one run",
        (RowSources, "find_unerasable_runs", erase_before_the_row_is_gone),
        story(Event(0, "refuse_deletions"), Event(0, "kill", cue="erased"), ENQUEUE),
    ),
    "never": (
        "a row gets a run",
        (relay.IncomingRelay, "_store_messages", delete_before_the_commit),
        story(LOST_COMMIT, ENQUEUE, ENQUEUE),  # two rows with the same id become messages
    ),
    "young": (
        "the age of a run counts from its row",
        (StartOptions, "counted_from", lambda options, now: StartOptions()),
        story(LONG_DEATH, ENQUEUE),
    ),
    "late": (
        "after= counts from send",
        (StartOptions, "counted_from", lambda options, now: StartOptions(after=options.after)),
        story(LONG_DEATH, Event(0.1, "enqueue", run="T/e1", after=6)),
    ),
}


@pytest.mark.parametrize(("rule", "patch", "story"), BUGS.values(), ids=BUGS)
def test_law_sees_a_bug_of_the_relay(rule, patch, story, monkeypatch):
    assert not judge(story).violations
    monkeypatch.setattr(*patch)
    assert rule in {violation.rule for violation in judge(story).violations}


@pytest.mark.parametrize("bug", RELAY_BUGS, ids=lambda bug: bug.name)
def test_seed_of_the_gate_catches_a_planted_bug(bug):
    seeds = [selection.read_catching_seeds()[bug.name], *arrivals.SEEDS]
    with applied(bug):
        laws = (violation.law for seed in seeds for violation in judge(generate(seed)).violations)
        assert any(law in ("arrival", "once") for law in laws), "run `tests/nightly/app_stories choose`"


FOUND_FAULTS = {
    "a run that is not in memory is erased": story(ENQUEUE, Event(1, "stop"), retention=3),
    "new rows do not wait for a burst of old ones": story(
        Event(0, "enqueue", run="T/", count=18, form="old"), ENQUEUE, message_seconds=0.5, knobs=enqueuing.NARROW_RELAY
    ),
}


@pytest.mark.parametrize("story", FOUND_FAULTS.values(), ids=FOUND_FAULTS)
def test_story_of_a_found_fault_keeps_the_laws(story):
    assert not judge(story).violations


def test_about_half_of_the_requested_tasks_are_enqueued():
    counts = collections.Counter(
        event.action
        for story in map(generate, range(400))
        for event in story.events
        if event.action in ("start", "execute", "enqueue") and story.workflows[event.options["run"][0]].kind == "task"
    )
    assert 0.4 < counts["enqueue"] / counts.total() < 0.6
