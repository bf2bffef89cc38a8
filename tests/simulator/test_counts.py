"""The law *counts* detects wrong figures of queues."""

import msgspec
import pytest

from quorate.app.tasks.counting import census as counting
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story


@pytest.mark.parametrize("field", ["incoming", "failed", "stuck", "oldest_wait"])
def test_law_sees_a_wrong_figure(field, monkeypatch):
    def count_one_more(*arguments, describe=counting._describe):
        counts = describe(*arguments)
        return msgspec.structs.replace(counts, **{field: getattr(counts, field) + 1})

    story = Story({"T": Node("task", [Node("step")])}, [Event(0.1, "enqueue", run="T/e1", after=3000)], queues={})
    assert not judge(story).violations
    monkeypatch.setattr(counting, "_describe", count_one_more)
    assert {violation.law for violation in judge(story).violations} == {"counts"}
