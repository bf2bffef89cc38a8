"""The simulator runs classes with commands."""

from __future__ import annotations

import pytest

from quorate.testing import SimCluster, SimulationFailed
from replicated.objects import Pool, Stock


def test_call_returns_the_result_or_raises() -> None:
    cluster = SimCluster(Stock, seed=1, profile="calm")
    assert cluster.call(Stock.add, "pen", count=5) == 5
    with pytest.raises(KeyError):
        cluster.call(Stock.fail, "KeyError")
    cluster.heal().check()
    assert cluster.machines() == 3 * [Stock({"pen": 5, "failures": 1})]


def test_deterministic_class_passes_under_faults() -> None:
    cluster = SimCluster(Stock, seed=2, profile="snapshots")
    calls = [(Stock.tag,), (Stock.note, "a"), (Stock.fail, "KeyError")]
    cluster.load(lambda random: cluster.command(*random.choice(calls)), rate=30)
    cluster.load(lambda random: cluster.command(Stock.replace_notes, [], last="b"))
    cluster.run(5).heal().check()
    assert cluster.stats()["snapshots"]


@pytest.mark.parametrize("seed", range(3))
def test_pop_from_a_set_fails_the_check_even_without_faults(seed: int) -> None:
    cluster = SimCluster(Pool, seed=seed, profile="calm")
    cluster.load(lambda random: cluster.command(Pool.give, random.randrange(100)), rate=30)
    cluster.load(lambda random: cluster.command(Pool.take), rate=10)
    with pytest.raises(SimulationFailed, match=r"order of a set, as pop\(\) does"):
        cluster.run(2).heal().check()


def test_random_command_fails_the_check() -> None:
    cluster = SimCluster(Stock, seed=1, profile="calm")
    cluster.call(Stock.gamble)
    with pytest.raises(SimulationFailed, match="differs from what its log produces"):
        cluster.heal().check()
