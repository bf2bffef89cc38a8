"""A request of a task or step waits for the end of an outage, and takes effect once."""

import pytest

from simulator.playing.play import judge
from simulator.stories.attempt_requests import KINDS
from simulator.stories.story import Event
from simulator.subjects.chains import build_story

repetition = pytest.mark.slow


def away(action, seconds=14):
    return Event(0, action, cue="attempt", delay=0.1, seconds=seconds)


def play(asks, events, store="cluster", **step):
    """Return how the attempts that make the requests have ended."""
    verdict = judge(build_story("task", {"seconds": 1, "attempts": 1, "asks": asks} | step, events, store=store))
    assert verdict.violations == verdict.missed == []
    return [text.split()[-1] for *_, text in verdict.transcript if text.startswith("ends the") and "T/r1" in text]


@repetition
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("action", "store"), [("outage", "cluster"), ("take_store_down", "database")])
@pytest.mark.parametrize("timeout", [600, 10])
def test_request_waits_until_the_store_is_back_or_the_time_limit_is_near(kind, action, store, timeout):
    endings = play([kind], [away(action)], store, timeout=timeout)
    assert endings == ["succeed"] or timeout < 14


def test_requests_wait_for_a_store_that_is_away_without_the_cluster():
    assert play(["add_plainly", "execute"], [away("take_store_down")], "database") == ["succeed"]


@pytest.mark.parametrize("fate", ["unanswered", "refused", pytest.param("lost", marks=repetition)])
def test_failed_write_is_repeated_and_takes_effect_once(fate):
    moments = [{"cue": "row"}, {"cue": "commit", "of": "Account/"}]
    events = [Event(0, "spoil", fate=fate, seconds=0.0, **moment) for moment in moments]
    assert play(["enqueue_many", "add"], events) == ["succeed"]


@repetition
def test_wait_for_an_enqueued_task_does_not_count_an_outage():
    assert play(["status"], [Event(0, "outage", cue="row", delay=0.01, seconds=14)]) == ["succeed"]
