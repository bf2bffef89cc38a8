"""The laws notice if a cancel does not reach the child of an ``execute()``, or if something overtakes that child."""

import pytest

from simulator.bugs.mutations import Edit, Mutation, applied
from simulator.generating.generator import generate
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story
from simulator.subjects import executions
from simulator.test_judges import broken_laws

REPLAY = "quorate.app.workflows.replay.replay"
COMPONENT = "quorate.app.workflows.operations.component"
TASK_COMPONENT = "quorate.app.tasks.service.component"
CHILD = Node("child")


def canceled(*statements, kind="task"):
    child = Node(kind, [Node("step", seconds=5, is_stubborn=True)])
    events = [Event(0, "start", run="A/r1"), Event(1, "cancel", run="A/r1")]
    return Story({"A": Node("workflow", list(statements)), "B": child}, events)


@pytest.mark.parametrize(
    ("story", "edit"),
    [
        (canceled(Node("undo"), CHILD), Edit(REPLAY, "old_rules.detaches_children(self._record)", "True")),
        (canceled(Node("undo"), CHILD), Edit(TASK_COMPONENT, ' and row.state != "stuck"', " and False")),
        (
            canceled(Node("undo"), CHILD, kind="workflow"),
            Edit(COMPONENT, 'return record.status != "stuck"', "return False"),
        ),
        (
            canceled(Node("finally", [Node("gather", [Node("signal")], [CHILD])], [Node("step")])),
            Edit(REPLAY, "await self._executions.hold_step()", "pass"),
        ),
        (
            canceled(Node("try", [Node("signal")], [], catches="all"), Node("step")),
            Edit(REPLAY, "TaskCancel if old_rules.has_catchable_cancel(self._record)", "TaskCancel if True"),
        ),
        (
            canceled(Node("background", [Node("finally", [Node("signal")], [CHILD])]), Node("signal")),
            Edit("quorate.app.workflows.replay.clean_up", "task.on_cancel is not None", "False"),
        ),
    ],
    ids=[
        "child goes on",
        "compensation does not wait for a task",
        "compensation does not wait for a workflow",
        "clean-up does not wait",
        "except Exception catches a cancel",
        "child of a clean-up is canceled",
    ],
)
def test_judges_see_a_cancel_without_its_effect(story, edit):
    assert broken_laws(story) == set()
    with applied(Mutation("cancel-without-effect", "", "", (edit,))):
        assert broken_laws(story)


@pytest.mark.parametrize("seed", [*executions.SEEDS[:6], 11_000_073])
def test_families_keep_the_laws(seed):
    assert not judge(generate(seed)).violations
