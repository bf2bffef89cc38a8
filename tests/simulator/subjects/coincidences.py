"""Generates small stories in which a second rule decides about an attempt whose worker has lost its session.

``hosting.py`` draws steps, faults and settings independently, so their durations rarely fit together that way. Here the
durations follow from each other, and the fault always hits the worker of an attempt.
"""

from simulator.generating.features import Features
from simulator.laws.keeping import LEASE_SECONDS, RETURN_SECONDS
from simulator.stories.story import Event, Node, Story
from simulator.subjects.hosting import SETTLED_SECONDS

SEEDS = range(4_000_000, 4_000_060)
"""From the first of these seeds on, the stories take the patterns in turn."""
RUN = "A/c0"


def draw_story(seed, settings):
    """Return a story with one run. Its pattern returns the steps, the events, and further settings."""
    features = Features(f"{seed}/coincidence", {"moves": 1})
    steps, events, own_settings = _PATTERNS[(seed - SEEDS.start) % len(_PATTERNS)](features)
    kind = "task" if len(steps) == 1 and features.happens(0.4) else "workflow"
    settings = settings | {"seed": seed, "seconds": SETTLED_SECONDS + 3, "workers": features.one_of(2, 2, 3)}
    events = [*events, Event(SETTLED_SECONDS, "start", run=RUN)]
    slots = {"slots": 2} if kind == "workflow" else {}
    return Story({"A": Node(kind, steps, **slots, retention=50)}, events, **settings | own_settings)


def _during_attempt(action, delay=0.5, **options):
    return Event(0.0, action, cue="attempt", delay=round(delay, 2), **options)


def _draw_absence(features, seconds):
    return _during_attempt(features.one_of("pause", "block", "cut_off"), seconds=seconds)


def _outage_interrupts_wait(features):
    """The worker is back within ``frozen_seconds`` only if the outage does not count."""
    delay, seconds = LEASE_SECONDS + features.one_of(2, 4), features.one_of(15, 22)
    absence = _draw_absence(features, delay + seconds + RETURN_SECONDS + features.one_of(3, 6))
    outage = _during_attempt(features.one_of("outage", "promote"), delay, seconds=seconds)
    return [Node("step", seconds=features.one_of(2, 12))], [absence, outage], {"frozen_seconds": (25,)}


def _time_limit_ends_wait(features):
    """The step's timeout passes long before the worker is back."""
    timeout = features.one_of(3, 7)
    return [Node("step", seconds=2, timeout=timeout)], [_draw_absence(features, timeout + 20)], {}


def _replaced_attempt_has_items(features):
    """The worker comes back with items that it could not store, while the run is at its next step."""
    step = Node("step", seconds=features.one_of(2, 6), timeout=7, emits=features.one_of(1, 1, 2), emits_late=True)
    settings = features.maybe(0.3, frozen_seconds=[(3,)])
    return [step, Node("step", seconds=15)], [_during_attempt("cut_off", seconds=25)], settings


def _stopping_worker_loses_session(features):
    """The worker can join again, and finish its attempt, within ``stop_seconds``."""
    delay = features.between(0.6, 2.0)
    absence = _during_attempt(features.one_of("pause", "cut_off"), delay, worker="stopping", seconds=9)
    fault = features.one_of(absence, _during_attempt("promote", delay))
    return [Node("step", seconds=features.one_of(4, 15))], [_during_attempt("stop"), fault], {}


def _run_ends_during_wait(features):
    """The attempt would go on long after its worker is back."""
    request = _during_attempt(features.one_of("end", "cancel"), features.between(1, 11), run=RUN)
    return [Node("step", seconds=30)], [_draw_absence(features, 12), request], {}


def _attempt_has_permit(features):
    """The attempt would go on long after its permit was lost."""
    step = Node("step", seconds=12, **{features.one_of("limit", "limit", "acquires"): True})
    pool = features.one_of({"concurrency": 1}, {"per_group": 1}, {"rate": (3, 1.0)})
    return [step], [features.one_of(_draw_absence(features, 7), _during_attempt("end_session"))], {"pool": pool}


_PATTERNS = (
    _outage_interrupts_wait,
    _time_limit_ends_wait,
    _replaced_attempt_has_items,
    _stopping_worker_loses_session,
    _run_ends_during_wait,
    _attempt_has_permit,
)
