"""Test cases with an outbox pass all checks in ``laws/``, and the checks detect bugs put into the outbox's relay."""

import pytest

from quorate.app.core._core import Changes
from quorate.app.database import relay, rows
from quorate.app.delivery.relay import Relay
from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story
from simulator.subjects import outbox

RELAY_KEY_PREFIX = f"{outbox.RELAY}/"
_oldest = rows.OutboxTable.oldest  # the original, before any patch


async def forget_the_last_round(self, load_state=Relay._load_state):
    """A new relay discards the stored list of the rows that have become messages."""
    if self._stored_value is None:
        await self._key.commit(Changes(value=()))
    await load_state(self)


def delete_by_number(table, relayed):
    yield (f"DELETE FROM quorate_outbox WHERE number IN ({', '.join(str(row[0]) for row in relayed)})",)


def newest_first(table, component, limit):
    return (yield from _oldest(table, component, limit))[::-1]


BUGS = {
    "a committed row takes effect once": [
        (
            (relay.OutboxRelay, "_load_state", forget_the_last_round),
            [Event(0, "kill", cue="landed", of=RELAY_KEY_PREFIX), Event(0.1, "transact", accounts="a")],
        ),
        (
            (rows.OutboxTable, "delete", delete_by_number),
            [Event(0, "transact", accounts="a"), Event(2, "kill", down=3.0), Event(3, "transact", accounts="a")],
        ),
    ],
    "rows keep their order": [((rows.OutboxTable, "oldest", newest_first), [Event(0, "transact", accounts="aa")])],
}


@pytest.mark.parametrize(("rule", "patch", "events"), [(rule, *bug) for rule, bugs in BUGS.items() for bug in bugs])
def test_law_sees_a_bug_of_the_relay(rule, patch, events, monkeypatch):
    story = Story({"A": Node("workflow", [])}, events, accounts={}, outbox={"reuses_numbers": True})
    assert not judge(story).violations
    monkeypatch.setattr(*patch)
    assert rule in {violation.rule for violation in judge(story).violations}
