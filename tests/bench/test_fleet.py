"""`python -m bench fleet`: the simulated fleet settles, and the real one fills its tables."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
pytestmark = pytest.mark.skipif(not BENCH.exists(), reason="bench/ is not here")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [12, pytest.param(1000, marks=pytest.mark.slow)])
def test_fleet_settles_after_a_deployment_and_a_lost_zone_moves_only_its_slots(size, monkeypatch):
    monkeypatch.syspath_prepend(BENCH)
    moved, in_first_zone = [], []
    for _, fleet in importlib.import_module("fleet.simulation").play(size):
        claims = [claim for claims in fleet.table.claims.values() for claim in claims.values()]
        in_first_zone.append(sum(fleet.table.workers[claim.worker].zone == "zone-0" for claim in claims))
        moved.append(fleet.claims)
    assert moved[-1] == in_first_zone[-2] > in_first_zone[-1] == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_small_real_fleet_prints_all_tables():
    options = ["--on=nodes", "--workers=3", "--simulated=6"]
    result = subprocess.run([sys.executable, BENCH / "__main__.py", "fleet", *options], capture_output=True, text=True)
    assert (result.returncode, result.stdout.count("\n| ---")) == (0, 5), result.stderr
