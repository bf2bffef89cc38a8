"""The laws detect bugs that are put into ``enqueue`` and its relay."""

import pytest

from quorate.app.core._core import Changes
from quorate.app.tasks.intake import relay
from quorate.app.workflows.journal.records import StartOptions
from simulator.play import judge
from simulator.story import Event, Node, Story

_round = relay.IncomingRelay._relay_one_round  # the original, before any patch


async def forget_the_last_round(self):
    """A new relay discards the stored list of the rows that were relayed."""
    if not hasattr(self, "has_forgotten"):
        self.has_forgotten = True
        await self._key.commit(Changes(value=()))
    return await _round(self)


async def delete_before_the_commit(self, state, rows, obstacles, relay_rows=relay.IncomingRelay._relay):
    for row in rows:
        await self._client.delete(row.key)
    await relay_rows(self, state, rows, obstacles)


async def never_wake(self, revision):
    pass


ENQUEUE, OF_RELAY = Event(0.1, "enqueue", run="T/e1"), f"{relay.RELAY}/"
LOST_COMMIT = Event(0, "spoil", cue="commit", of=OF_RELAY, fate="lost", seconds=0.3)
BUGS = {
    "twice": (
        "a row gets only one run",
        (relay.IncomingRelay, "_relay_one_round", forget_the_last_round),
        [Event(0, "kill", cue="erased"), ENQUEUE],
    ),
    "never": (
        "a row gets a run",
        (relay.IncomingRelay, "_relay", delete_before_the_commit),
        [LOST_COMMIT, ENQUEUE],
    ),
    "set aside": ("a row is set aside only for a cause", (relay, "VERSION", -1), [ENQUEUE]),
    "asleep": (
        "a row is relayed without a further request",
        (relay.IncomingRelay, "_wake_at_change", never_wake),
        [ENQUEUE, Event(3, "enqueue", run="T/e2")],
    ),
    "young": (
        "the age of a run counts from its row",
        (StartOptions, "counted_from", lambda options, now: StartOptions()),
        [Event(0, "kill", down=4.0), Event(0.1, "enqueue", run="T/e1")],
    ),
    "late": (
        "after= counts from send",
        (StartOptions, "counted_from", lambda options, now: StartOptions(after=options.after)),
        [Event(0, "kill", down=4.0), Event(0.1, "enqueue", run="T/e1", after=6)],
    ),
}


@pytest.mark.parametrize(("rule", "patch", "events"), BUGS.values(), ids=BUGS)
def test_law_sees_a_bug_of_the_relay(rule, patch, events, monkeypatch):
    knobs = {"tasks.intake.relay.BUSY_SECONDS": 1.0}  # the row outlasts its run
    story = Story({"T": Node("task", [Node("step")], retention=0)}, events, queues={}, workers=1, knobs=knobs)
    assert not judge(story).violations
    monkeypatch.setattr(*patch)
    assert rule in {violation.rule for violation in judge(story).violations}
