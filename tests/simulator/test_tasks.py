"""Test cases with tasks and transactional steps pass all checks in ``laws/``, which also detect deliberate bugs."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

MARKS_MODULE = "quorate.app.database.marks"
START = Event(0, "start", run="A/r1")
BOOK = Node("step", transaction=True)  # a step that inserts a row into the table "bookings"
LOST_ANSWER = Event(0, "spoil_commit", cue="sql commit")  # the SQL commit succeeds, but its reply is lost
CANCEL = Event(0, "cancel", run="A/r1", cue="sql commit")
CUT_OFF = Event(0, "cut_off", cue="sql commit", seconds=7.0)
NOT_KEPT = {"frozen_seconds": (0,)}  # a lost session then ends the attempt, and only its mark prevents a second commit
OUTCOME = "an outcome says whether its SQL has happened"
ONCE = "the SQL of a step commits at most once"


def story(statements, *events, kind="workflow", dialect="postgresql", **settings):
    workflows = {"A": Node(kind, statements)} | ({} if kind == "task" else {"B": Node("task", [Node("step")])})
    return Story(workflows, [*events, START], outbox={"dialect": dialect}, **settings)


BUGS = {
    "an attempt does not confirm its mark": (
        Edit(MARKS_MODULE, "await transaction.confirm()", "pass"), OUTCOME, story([BOOK], LOST_ANSWER, CANCEL),
    ),
    "an attempt asks only its own worker whether it is current": (
        Edit("quorate.app.workflows.attempts.transaction", "await site.store_entry(attempt)", "True"),
        ONCE,
        story(
            [BOOK], Event(0, "end_session", cue="sql begin"), Event(0, "pause", cue="sql begin", seconds=2.2),
            workers=2, **NOT_KEPT,
        ),
    ),
    "a cancel does not look at the mark": (
        Edit(MARKS_MODULE, "return await self._write(read_result())", "return None"),
        "a transactional task is completed exactly if it has committed",
        story([BOOK], LOST_ANSWER, CANCEL, kind="task"),
    ),
    "a last failure does not wait for an open commit": (
        Edit(MARKS_MODULE, "except Obstacle, StepMistake:\n            raise",
             "except Obstacle:\n            return None"),
        OUTCOME,
        story([Node("step", transaction=True, attempts=1)], Event(0, "spoil_commit", cue="sql commit", seconds=2.0)),
    ),
    "a mark is removed before the outcome is stored": (
        Edit(MARKS_MODULE, "return await self._run_async(transaction, code)",
             "return [await self._run_async(transaction, code), self.remove(transaction.mark.step)][0]"),
        ONCE,
        story([BOOK], CUT_OFF, dialect="sqlite", **NOT_KEPT),
    ),
    "marks are swept by age": (
        Edit(MARKS_MODULE, " and not await is_needed(mark)", ""),
        ONCE,
        story([BOOK], CUT_OFF, knobs={"database.relay.SWEEP_SECONDS": 1.0}, **NOT_KEPT),
    ),
    "marks are not swept": (
        Edit(MARKS_MODULE, "if unneeded:", "if False:"),
        "no mark stays",
        story([BOOK], LOST_ANSWER, Event(0, "end", run="A/r1", cue="sql commit")),
    ),
    "a step starts a task under a random id": (
        Edit("quorate.app.tasks.ids", "return fingerprint(scope, task, digest, number)", "return new_message_id()"),
        "a retry starts no task twice",
        story([Node("step", starts=1, plan=("fail",), attempts=2)]),
    ),
    "the failure of a sibling overtakes the result of a committed step": (
        Edit("quorate.app.workflows.replay.replay", " or not old_rules.leaves_transactions(self._record)", ""),
        "the run follows the model",
        story(
            [Node("gather", [BOOK, Node("undo", transaction=True)], [Node("step", seconds=0.5, plan=("decline",))])],
            Event(0, "spoil_commit", cue="sql commit", seconds=2.0),
        ),
    ),
    "a cancel overtakes the result of a committed step": (
        Edit("quorate.app.workflows.replay.replay", "if is_transaction and must_wait", "if False and must_wait"),
        "the run follows the model",
        story([BOOK, Node("undo", transaction=True)], LOST_ANSWER, CANCEL),
    ),
    "a task receives None in place of its default": (
        Edit("quorate.app.model.function_types", "arguments[name] = default", "pass"),
        "StepFailed means that the attempts are used up",
        story([Node("step", attempts=1)], kind="task", has_loose_defaults=True),
    ),
    "a step refuses its own default": (
        Edit("quorate.app.values.defaults", "if _fits_by_class(parameter):", "if True:"),
        "a run is stuck only for a reason of the manual",
        story([BOOK], has_loose_defaults=True),
    ),
}  # fmt: skip
"""For each bug: the edit of Quorate's source that causes it, the rule that it breaks, and a story that exposes it."""
FOUND_FAULTS = {
    "a restart loses the cancel that a committed step has held back": story(
        [BOOK, Node("restart")], LOST_ANSWER, CANCEL
    ),
    "a step starts its task again after a deployment has added a field": story(
        [Node("step", starts=1, seconds=3)], Event(0.5, "deploy"), stop_seconds=0.5
    ),
    "the cancel of a task is refused as a compensation": story([Node("undo", how="cancel"), Node("decline")]),
    "the cancel of a task is refused as a message": story(
        [], Event(0, "start", run="B/r1", after=5), Event(1, "send", run="B/r1", how="cancel"), accounts={}
    ),
    "the items of a step are retracted although it has committed": story(
        [Node("step", transaction=True, emits=1)], LOST_ANSWER
    ),
    "a step commits before its items are stored": story(
        [Node("step", transaction=True, emits=2)], Event(0, "kill", cue="sql committed"), commit_latency=0.15
    ),
    "a rate counts from the wait for a transaction": story(
        [
            Node(
                "gather",
                [Node("step", transaction=True, seconds=3)],
                *[[Node("step", transaction=True, limit=True)]] * 2,
            )
        ],
        dialect="sqlite",
        pool={"rate": (1, 1.0)},
    ),
    "a step starts its task again after a conflict": story(
        [Node("step", transaction=True, starts=2)], Event(0, "spoil_commit", cue="sql commit", fate="conflict")
    ),
    "the items of a step are doubled by a conflict": story(
        [Node("step", transaction=True, emits=1)], Event(0, "spoil_commit", cue="sql commit", fate="conflict")
    ),
}


def mutation_of(name):
    return Mutation(name, name, "", BUGS[name][:1])


@pytest.mark.parametrize("name", BUGS)
def test_judge_sees_a_bug(name):
    _, rule, story = BUGS[name]
    assert not judge(story).violations
    with applied(mutation_of(name)):
        assert rule in [violation.rule for violation in judge(story).violations]


@pytest.mark.parametrize("name", FOUND_FAULTS)
def test_story_of_a_found_fault_keeps_the_laws(name):
    verdict = judge(FOUND_FAULTS[name])
    assert not verdict.violations
    assert not [text for _, _, text in verdict.transcript if "InvalidArgument" in text]
