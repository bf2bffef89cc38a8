"""What the history of a member makes of its absences, with a `replace_after` of 60 seconds."""

import pytest

from quorate.node.autopilot.documents import Card
from quorate.node.autopilot.health import History, find_cuts


def live(*periods, stops=False, continues=False):
    """Return the history of a voter that is up and down in turn for so many seconds, and the time at its end."""
    history, now = History(60.0, 0.0), 0.0
    for number, seconds in enumerate(periods):
        is_up = number % 2 == 0
        for second in range(seconds + 1):
            history.note_answers(is_up, 0, now + second)
            if is_up:
                is_leaving = stops and second == seconds
                history.note_card(Card(1, "a", run=number, is_leaving=is_leaving, is_continued=continues))
            history.note_trouble(not is_up, now + second, is_voter=True)
        now += seconds
    return history, now


@pytest.mark.parametrize(
    ("periods", "is_failing"),
    [
        ((100, 59), False),
        ((100, 60), True),
        ((100, 60, 1), False),
        ((100, 20, 10, 20, 10, 1), True),
        ((100, 10, 20, 10, 20, 10), False),
        ((100, 600, 29, 1), True),
        ((100, 600, 31, 1), False),
    ],
)
def test_voter_fails_if_it_is_down_now_and_was_for_most_of_the_time(periods, is_failing):
    history, now = live(*periods)
    assert history.is_failing(now) == is_failing


@pytest.mark.parametrize("excuse", ["", "stops", "continues"])
def test_neither_a_stop_in_order_nor_a_change_of_process_counts_as_flapping(excuse):
    history, now = live(*[1, 2] * 30, 1, **({excuse: True} if excuse else {}))
    assert (history.is_steady(now), history.is_flapping(now)) == (bool(excuse), not excuse)
    history.note_trouble(True, now, is_voter=True)
    assert history.is_failing(now) == (not excuse)


@pytest.mark.parametrize(("healthy_seconds", "is_failing"), [(0, True), (5, True), (30, False)])
def test_new_leader_continues_the_count_of_the_one_before(healthy_seconds, is_failing):
    history = History(60.0, 0.0)
    history.inherit(50, 0.0)
    history.note_trouble(False, 0.0, is_voter=True)
    for now in (healthy_seconds, healthy_seconds + 10):
        history.note_trouble(True, now, is_voter=True)
    assert history.is_failing(now) == is_failing


def test_change_of_process_without_a_noticed_absence_does_not_end_the_count():
    history = History(60.0, 0.0)
    for now in range(61):
        history.note_answers(True, 0, now)
        history.note_card(Card(1, "a", run=now // 10, is_continued=True))
        history.note_trouble(True, now, is_voter=True)
    assert history.is_failing(now)


def test_broken_link_counts_at_both_ends_but_only_toward_voters_that_the_leader_hears():
    cards = {1: Card(1, "a", unreached=(2, 9)), 3: Card(3, "c", unreached=(1,))}
    assert find_cuts(cards, heard={1, 2, 3}, voters={1, 2, 9}) == {1: {2}, 2: {1}, 3: {1}}
