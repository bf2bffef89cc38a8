"""Adds early erasure to the stories of ``tasks.py``, which have parents, repairs and derived ids.

Runs get a long ``retention``, so that only ``min_retention`` or an operator erases them while the story goes on.
"""

import random

from simulator.generating.features import LONG_SECONDS
from simulator.stories.story import Event, Story

SEEDS = range(6_000_000, 6_000_016)


def add_to(story):
    """Return the story with the options of retention, a crowded store, and ``quorate app runs erase``."""
    rng = random.Random(f"{story.seed}/erasures")
    for workflow in story.workflows.values():
        workflow.options["retention"] = LONG_SECONDS
        workflow.options["min_retention"] = rng.choice([0, 0, 0.5, 3, None])
        workflow.options["failed_retention"] = rng.choice([0.5, 2 * LONG_SECONDS, None])
    events = [Event(rng.choice([0, 2, 5]), "crowd_store", seconds=rng.choice([3, 20]))]
    for _ in range(rng.choice([1, 3])):
        cue, status = rng.choice(["completed", "failed", "canceled", "returns"]), rng.choice(["completed", "ended"])
        events.append(Event(rng.randrange(5), "erase_runs", status=status, cue=cue))
    # A repair meets the erasure of its run, or of that run's children.
    runs = sorted({event.options["run"] for event in story.events if event.action in ("start", "execute")})
    repaired = rng.sample(runs, len(runs) // 2)
    events += [Event(0, "resume", run=run, cue="failed", delay=rng.choice([0, 0.02, 1.5])) for run in repaired]
    if rng.random() < 0.5:
        events.append(Event(0, rng.choice(["kill", "stop"]), cue="erased", skip=rng.randrange(3)))
    settings = story.settings | ({"store": "cluster"} if rng.random() < 0.7 else {})  # only the cluster has limits
    return Story(story.workflows, sorted(story.events + events, key=lambda event: event.at), **settings)
