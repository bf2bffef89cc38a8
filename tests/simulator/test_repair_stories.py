"""Cases of ``resume()`` that seeds rarely generate: a run has children, or its steps move within the journal."""

import pytest

from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

START = Event(0, "start", run="A/r1")
FAILS = Node("step", plan=("fail",), attempts=1)
CHAIN = {
    "A": Node("workflow", [Node("child")]),
    "B": Node("workflow", [Node("step"), Node("child")]),
    "C": Node("workflow", [Node("step"), FAILS]),
}
FAILS_UNDER_THE_LOCK = Node("locked", [Node("finally", [FAILS], [Node("step", seconds=0.1)])])
WAITS_FOR_THE_LOCK = Node("locked", [Node("step", seconds=0.1), Node("call"), Node("child")])
STORIES = {
    "a chain is resumed from its top": Story(CHAIN, [START, Event(3, "resume", run="A/r1")]),
    "a failed child begins again": Story(CHAIN, [START, Event(3, "resume", run="A/r1", from_step=1)]),
    "only the result is forgotten": Story(CHAIN, [START, Event(3, "resume", run="A/r1", from_step=2)]),
    "steps behind a lock keep their outcomes": Story(
        {
            "A": Node(
                "workflow",
                [Node("gather", [FAILS_UNDER_THE_LOCK], [WAITS_FOR_THE_LOCK], return_exceptions=True, reraises=True)],
            )
        }
        | {"B": Node("workflow", [])},
        [START, Event(3, "resume", run="A/r1")],
        accounts={},
    ),
}


@pytest.mark.parametrize("name", STORIES)
def test_story_keeps_the_laws(name):
    assert judge(STORIES[name]).violations == []
