"""The test cases of the default seeds pass all checks in ``laws/``. ``tests/nightly/app_stories`` runs more seeds."""

import collections
import os
import subprocess
import sys
from pathlib import Path

import pytest

from python_path import python_path
from simulator.bugs.old_bugs import OLD_BUGS
from simulator.generating.generator import generate
from simulator.playing.play import judge
from simulator.searching import search, selection
from simulator.searching.shrinking import shrink
from simulator.stories.story import Event, Story
from simulator.subjects import hosting

PARTS = 10
"""The number of tests among which the seeds are divided."""
SHRINK_ATTEMPTS_MAX = 50
"""How many smaller stories a failing test plays. Each takes up to a few seconds, and a full shrink needs hundreds."""
TESTS = Path(__file__).parents[1]


@pytest.mark.timeout(1800)  # a part of the nightly seeds has about a hundred stories
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("seeds", [selection.gate_seeds, pytest.param(selection.nightly_seeds, marks=pytest.mark.slow)])
def test_stories_keep_the_laws(seeds, part):
    if failure := search.first_failure(seeds()[part::PARTS]):
        seed, violation = failure
        attempts_max = 0 if violation.rule == search.END_RULE else SHRINK_ATTEMPTS_MAX  # each hang takes minutes
        pytest.fail(search.describe_failure(seed, violation, attempts_max=attempts_max), pytrace=False)


@pytest.mark.parametrize("attempts_max", [0, 3])
def test_shrinking_ends_after_its_attempts_with_the_smallest_failing_story(attempts_max):
    story, played = Story({}, [Event(at, "reset") for at in range(100)]), []

    def still_fails(candidate):
        played.append(candidate)
        return len(played) < 3

    shrunk = shrink(story, still_fails, attempts_max)
    assert len(played) == attempts_max
    assert shrunk is (played[1] if played else story)


def test_each_seed_is_played_once():
    assert sorted(selection.gate_seeds() + selection.nightly_seeds()) == selection.ALL_SEEDS
    assert selection.read_catching_seeds().keys() <= {bug.name for bug in OLD_BUGS}


def test_seeds_are_chosen_by_their_new_branches_and_their_cost():
    branches = {0: set("ab"), 1: set("abc"), 2: set("cde"), 3: set("cdefg"), 4: set("af")}
    costs = {0: 1, 1: 1, 2: 1, 3: 5, 4: 1}
    assert selection.choose_by_branches(branches, costs, [0], 7) == [2, 4]
    assert selection.choose_by_branches(branches, costs, [0], 99) == [2, 4, 3]


def test_stories_include_completed_failed_and_canceled_runs():
    counts = collections.Counter()
    for seed in range(10):
        counts.update(judge(generate(seed)).counts)
        if min(counts[name] for name in ("completed", "failed", "canceled", "attempts", "effects", "troubles")) >= 5:
            return
    pytest.fail(f"ten stories have only {counts}")


def digests_in_new_process(seeds, hash_seed):
    program = (
        "from simulator.generating.generator import generate; from simulator.playing.play import judge\n"
        f"print(*(judge(generate(seed)).digest for seed in {seeds}))"
    )
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    environment["PYTHONPATH"] = python_path(TESTS)
    return subprocess.check_output([sys.executable, "-c", program], env=environment, text=True).split()


@pytest.mark.parametrize(
    "seeds",
    [
        [0, 1, hosting.SEEDS[5]],
        pytest.param(range(2, 8), marks=pytest.mark.slow),
        pytest.param(range(8, 500), marks=pytest.mark.slow),
    ],
)
@pytest.mark.timeout(3600)
def test_seed_gives_the_same_transcript_in_another_process(seeds):
    digests = [judge(generate(seed)).digest for seed in seeds]
    assert len(set(digests)) == len(seeds)
    for hash_seed in (1, 2):
        assert digests_in_new_process(seeds, hash_seed) == digests
