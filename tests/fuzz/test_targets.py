"""Fuzz each target for a short time. tests/fuzz/run does it for longer."""

from __future__ import annotations

import os
import random

import pytest

from fuzz.mutation import FuzzFailure, fuzz, mutations
from fuzz.targets import TARGETS, Target

RUNS = int(os.environ.get("QUORATE_FUZZ_RUNS") or (4000 if os.environ.get("QUORATE_HYPOTHESIS") == "short" else 20_000))
SEED = int(os.environ.get("QUORATE_FUZZ_SEED", "1"))


@pytest.mark.parametrize("target", TARGETS, ids=lambda each: each.name)
def test_target_handles_any_input(target: Target) -> None:
    runs = RUNS // target.cost
    assert fuzz(target.run, target.seeds(), seed=SEED, runs=runs) == runs > 0


def test_failure_names_the_seed_and_input_that_repeat_it() -> None:
    def mistaken(data: bytes) -> None:
        assert data[:1] != b"\xff"

    with pytest.raises(FuzzFailure, match=r"input \d+ of seed 3: b'.xff"):
        fuzz(mistaken, [b"abc"], seed=3, runs=10_000)


def test_equal_seeds_yield_equal_inputs() -> None:
    seeds = [random.Random(1).randbytes(60), b"short", b""]
    first, again, other = (mutations(seeds, seed) for seed in (1, 1, 2))
    inputs = [next(first) for _ in range(1000)]
    assert inputs == [next(again) for _ in range(1000)]
    assert inputs != [next(other) for _ in range(1000)]
    assert len(set(inputs)) > 700
