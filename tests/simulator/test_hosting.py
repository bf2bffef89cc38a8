"""An attempt belongs to its process. Each story here shows one rule, keeps all laws, and counts its attempts."""

import pytest

from simulator.playing.play import judge
from simulator.stories.story import Event, Node, Story

each_kind = pytest.mark.parametrize("kind", ["workflow", pytest.param("task", marks=pytest.mark.slow)])


def hit(action, delay=0.5, **options):
    """Return an event soon after the beginning of the first attempt. A fault hits the worker of that attempt."""
    return Event(0, action, cue="attempt", delay=delay, **options)


def play(kind, events, step, *, start=0, **settings):
    """Play one run of one step. Return the times at which its attempts have begun, and how they have ended."""
    program = {"A": Node(kind, [Node("step", **step)], retention=50)}
    settings = {"workers": 2, "seconds": start + 2} | settings
    verdict = judge(Story(program, [*events, Event(start, "start", run="A/r1")], **settings))
    assert verdict.violations == verdict.missed == []
    beginnings = [time - start for time, _, text in verdict.transcript if text.startswith("begins the attempt")]
    return beginnings, [text.split()[-1] for *_, text in verdict.transcript if text.startswith("ends the attempt")]


HARMLESS = {
    "lost session": [hit("end_session")],
    "outage of the cluster": [hit("outage", seconds=15)],
    "outage of the store": [hit("take_store_down", seconds=15)],
    "outage of both": [hit("outage", seconds=15, renews_leases=False), hit("take_store_down", seconds=15)],
    "late and silent return": [hit("outage", seconds=15), hit("cut_off", seconds=24), hit("isolate", seconds=24)],
    "outage of hours": [hit("outage", seconds=7220), Event(12, "pass_hours", hours=2)],
    "deployment in an outage": [hit("outage", seconds=15), hit("join", 6), hit("stop", 7)],
    "promotion": [hit("promote")],
    "freeze": [hit("pause", seconds=15)],
    "refused commit": [Event(1, "spoil", cue="commit", of="A/r1", fate="refused")],
}


@each_kind
@pytest.mark.parametrize("fault", HARMLESS)
def test_fault_repeats_no_attempt(kind, fault):
    assert play(kind, HARMLESS[fault], {"seconds": 8}, store="database", seconds=13)[1] == ["succeed"]


def test_emit_waits_for_the_end_of_an_outage():
    step = {"seconds": 8, "emits": 2, "emits_late": True}
    assert play("workflow", [hit("outage", seconds=15)], step)[1] == ["succeed"]


@each_kind
@pytest.mark.parametrize("action", ["cancel", "end"])
def test_worker_that_is_back_interrupts_what_was_canceled(kind, action):
    events = [hit("pause", seconds=12), hit(action, 8, run="A/r1")]
    assert play(kind, events, {"seconds": 25})[1] == ["canceled"]


@pytest.mark.parametrize(("pool", "attempts"), [({"concurrency": 1}, 2), ({"per_group": 1}, 2), ({"rate": (1, 1)}, 1)])
@pytest.mark.parametrize("option", ["limit", "acquires"])
def test_only_a_permit_that_is_held_ends_with_its_session(option, pool, attempts):
    assert len(play("workflow", [hit("end_session")], {"seconds": 3, option: True}, pool=pool)[0]) == attempts


@each_kind
@pytest.mark.parametrize(("step", "frozen_seconds"), [({}, 7), ({"timeout": 7}, 60)])
def test_frozen_worker_is_waited_for_until_the_sooner_limit(kind, step, frozen_seconds):
    step = step | {"plan": ("linger",)}
    beginnings, endings = play(kind, [hit("pause", seconds=20)], step, frozen_seconds=(frozen_seconds,))
    assert 7 < beginnings[1] < 15
    assert endings == ["succeed", "canceled"]


@each_kind
@pytest.mark.parametrize(
    ("events", "settings", "seconds"),
    [
        ([hit("kill")], {"start": 10}, 1),
        ([hit("kill", down=0.1)], {"workers": 1, "machines": 1}, 1),
        ([hit("kill", is_noticed=False)], {"start": 10}, 7),
        ([hit("pause", seconds=12), hit("isolate", seconds=12)], {"start": 10}, 7),
        ([hit("pause", seconds=20), hit("kill", 12, is_noticed=False)], {}, 18),
        ([hit("outage", seconds=8, renews_leases=False), hit("kill", 6)], {}, 21),
    ],
    ids=["process", "restart on its machine", "machine", "no sign of life", "while frozen", "in an outage"],
)
def test_death_is_noticed_in_time(kind, events, settings, seconds):
    assert play(kind, events, {"seconds": 2}, **settings)[0][1] < seconds


def test_attempt_ends_with_its_session_without_patience():
    assert play("task", [hit("end_session")], {"seconds": 3}, frozen_seconds=(0,))[1] == ["canceled", "succeed"]


def test_new_limit_stops_applying_when_its_only_worker_dies():
    program = {"A": Node("workflow", [Node("sleep", seconds=6)], limit=True, slots=4)}
    events = [Event(0, "deploy", is_canary=True), Event(0.5, "drain", worker=0, seconds=2), Event(3, "kill", worker=1)]
    events += [Event(1.5, "start", run=f"A/r{number}") for number in range(3)]
    verdict = judge(Story(program, events, gate={"concurrency": 1, "since": 2}))
    assert not verdict.violations
    assert sum(3 < time < 4 and text.endswith("as running") for time, _, text in verdict.transcript) == 2
