"""`python -m bench inside` fills its tables."""

import subprocess
import sys
from pathlib import Path

import pytest

BENCH = Path(__file__).parents[2] / "bench"
pytestmark = pytest.mark.skipif(not BENCH.exists(), reason="bench/ is not here")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_short_run_prints_all_tables():
    options = ["--main", "--no-redis", "--rounds=1", "--seconds=0.2", "--warm-up=0.2"]
    result = subprocess.run([sys.executable, BENCH / "__main__.py", "inside", *options], capture_output=True, text=True)
    assert (result.returncode, result.stdout.count("\n| ---")) == (0, 4), result.stderr
