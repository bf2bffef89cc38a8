"""A simulated app can start in storage format 4, so that it can still be rolled back to Quorate 0.4."""

import pytest

from simulator.machines import seam
from simulator.playing.play import Director
from simulator.stories.story import Event, Node, Story


def play(story):
    director = Director(story)
    violations = director.play()
    return violations, director.stage.workers[0].running.watcher.table.rolls_back_to


@pytest.mark.parametrize(("knobs", "release"), [({}, None), ({"placement.membership.NEW_APP_FORMAT": 4}, "0.4")])
def test_story_with_a_limit_keeps_the_laws_and_the_release_for_a_rollback(knobs, release):
    workflows = {"A": Node("workflow", [Node("step", seconds=1)], limit=True)}
    story = Story(workflows, [Event(0, "start", run="A/r1")], gate={"concurrency": 1}, knobs=knobs)
    assert seam.isolated(play, story) == ([], release)
