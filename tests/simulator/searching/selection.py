"""Chooses the seeds that the gate plays: those that catch an old bug, and those that reach the most further branches.

Both choices depend on the workers' code, so they are stored. ``tests/nightly/app_stories choose`` renews the first, and
``app_stories branches`` the second. An outdated seed fails a test only for the bugs of the relays.
"""

import functools
import itertools
import json
from pathlib import Path

from simulator.searching import search
from simulator.subjects import (
    arrivals,
    bursts,
    chains,
    coincidences,
    defaults,
    enqueuing,
    erasures,
    executions,
    hosting,
    outbox,
    policies,
    queues,
    repetitions,
    schedules,
    stalls,
    tasks,
)

_EXTENSIONS = (
    schedules, outbox, tasks, policies, queues, enqueuing, arrivals, hosting, coincidences, erasures, defaults, chains,
    stalls, bursts, executions, repetitions,
)  # fmt: skip
ALL_SEEDS = sorted({*search.DEFAULT_SEEDS, *(seed for extension in _EXTENSIONS for seed in extension.SEEDS)})
CATCHING_SEEDS = Path(__file__).with_name("catching_seeds.json")
"""For bugs of ``old_bugs.py``, a seed that catches each."""
BRANCH_SEEDS = Path(__file__).with_name("branch_seeds.json")
"""The result of :func:`choose_by_branches`."""


def read_catching_seeds():
    return json.loads(CATCHING_SEEDS.read_text(encoding="utf-8"))


def write_catching_seeds(seeds):
    CATCHING_SEEDS.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def write_branch_seeds(seeds):
    BRANCH_SEEDS.write_text(json.dumps(sorted(seeds), indent=2) + "\n", encoding="utf-8")


def choose_by_branches(branches, costs, given, budget):
    """Return the seeds to play beside the ``given`` ones. ``branches`` has a set for each seed, and ``costs`` a number.

    Each step takes the seed with the most new branches for its cost, while all seeds together fit into the ``budget``.
    """
    chosen, budget = [], budget - sum(costs[seed] for seed in given)
    reached = set().union(*(branches[seed] for seed in given))
    while branches := {seed: new for seed, own in branches.items() if costs[seed] <= budget and (new := own - reached)}:
        chosen.append(best := max(branches, key=lambda seed: len(branches[seed]) / costs[seed]))
        reached, budget = branches[best], budget - costs[best]
    return chosen


@functools.cache
def gate_seeds():
    return sorted({*read_catching_seeds().values(), *json.loads(BRANCH_SEEDS.read_text(encoding="utf-8"))})


def nightly_seeds():
    """Return the other seeds. The extensions take turns, so a search that ends early has seen all of them."""
    turns = itertools.zip_longest(search.DEFAULT_SEEDS, *(extension.SEEDS for extension in _EXTENSIONS))
    return [seed for seed in dict.fromkeys(itertools.chain(*turns)) if seed is not None and seed not in gate_seeds()]
