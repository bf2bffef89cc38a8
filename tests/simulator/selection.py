"""Chooses the seeds that the gate plays: those that catch an old bug, and as many more as cover every feature.

The features come from the stories alone, so that choice follows the generator by itself. The seeds that catch bugs also
depend on the timing of the workers. ``tests/nightly/app_stories choose`` checks them, and replaces those that no longer
catch their bug. An outdated seed fails a test only for the bugs of the relays.
"""

import functools
import json
import math
from pathlib import Path

from simulator import (
    arrivals,
    coincidences,
    defaults,
    enqueuing,
    erasures,
    hosting,
    outbox,
    policies,
    queues,
    schedules,
    search,
    tasks,
)
from simulator.generator import generate
from simulator.laws.keeping import LEASE_SECONDS

_EXTENSIONS = (
    schedules, outbox, tasks, policies, queues, enqueuing, arrivals, hosting, coincidences, erasures, defaults,
)  # fmt: skip
ALL_SEEDS = sorted({*search.DEFAULT_SEEDS, *(seed for extension in _EXTENSIONS for seed in extension.SEEDS)})
CATCHING_SEEDS = Path(__file__).with_name("catching_seeds.json")
"""For bugs of ``old_bugs.py``, a seed that catches each."""
OPTIONS_WITH_KINDS = (
    "cue", "dialect", "fate", "form", "frozen_seconds", "how", "machines", "method", "on_exhausted", "store", "then",
)  # fmt: skip
"""The options of which each value is a feature of its own."""
CAUSES_OF_ABSENCE = {"outage": {"outage", "promote"}, "freeze": {"pause", "block", "cut_off"}}
DECISIVE_ACTIONS = {"kill", "stop", "deploy", "cancel", "end", "isolate"}
DECISIVE_OPTIONS = {"timeout", "limit", "acquires", "emits_late", "transaction"}
"""The events, and the options of steps, that change what becomes of the attempts of an absent worker."""


def read_catching_seeds():
    return json.loads(CATCHING_SEEDS.read_text(encoding="utf-8"))


def write_catching_seeds(seeds):
    CATCHING_SEEDS.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def features_of(story):
    """Return the kinds of statements, events and settings in a story, alone and with each of their options."""
    parts = [(("node", node.kind), node.options) for node in story.nodes()]
    parts += [(("event", event.action), event.options) for event in story.events]
    parts += [("settings", story.settings), *(item for item in story.settings.items() if isinstance(item[1], dict))]
    features = set()
    for kind, options in parts:
        features |= {kind, *((kind, name) for name in options)}
        features |= {(name, options[name]) for name in OPTIONS_WITH_KINDS if name in options}
        features |= {("plan", word) for word in options.get("plan", ())}
    return features | (_pairs_in_incident(story) if story.seed in hosting.SEEDS else set())


def _pairs_in_incident(story):
    """Return what meets in a small story whose workers keep attempts: each event and option, with tasks and steps."""
    if 0 in story.frozen_seconds or "placement.membership.NEW_APP_FORMAT" in story.knobs:
        return set()
    actions = {event.action for event in story.events if event.options.get("seconds", math.inf) > LEASE_SECONDS}
    actions -= {"enqueue"}  # the incident hits attempts, however their runs have arrived
    causes = {cause for cause, names in CAUSES_OF_ABSENCE.items() if actions & names}
    pairs = {(cause, action) for cause in causes for action in actions & DECISIVE_ACTIONS}
    for workflow in story.workflows.values():
        options = {name for node in workflow.walk() if node.kind == "step" for name in node.options}
        pairs |= {(workflow.kind, action) for action in actions}
        if story.workers > 1:
            pairs |= {(workflow.kind, cause, name) for cause in causes for name in options & DECISIVE_OPTIONS}
            pairs |= {(workflow.kind, cause, story.frozen_seconds) for cause in causes}
    return pairs


@functools.cache
def gate_seeds():
    features = {seed: features_of(generate(seed)) for seed in ALL_SEEDS}
    chosen = sorted(set(read_catching_seeds().values()))
    missing = set().union(*features.values()).difference(*(features[seed] for seed in chosen))
    while missing:
        chosen.append(max(features, key=lambda seed: len(features[seed] & missing)))
        missing -= features[chosen[-1]]
    return chosen


def nightly_seeds():
    return [seed for seed in ALL_SEEDS if seed not in gate_seeds()]
