"""`python -m bench everyday` measures every call, on real processes."""

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not (TREE / "bench").exists(), reason="bench/ is not here")


@pytest.mark.parametrize(
    "options",
    [
        ["--only", "a lock", "`get_many`", "--callers", "1"],
        pytest.param([], marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
    ],
)
def test_every_column_of_quorate_has_a_figure(options):
    command = [sys.executable, "-m", "bench", "everyday", "--rounds", "1", "--turn", "0.01", *options]
    command += [] if shutil.which("redis-server") and importlib.util.find_spec("redis") else ["--no-redis"]
    output = subprocess.run(command, cwd=TREE, stdout=subprocess.PIPE, text=True, check=True).stdout
    rows = [line.split(" | ") for line in output.splitlines() if line.startswith("| ") and "---" not in line]
    figures = [row[1:5] for row in rows if row[1] != "embedded leader"]
    assert len(figures) >= 12
    assert all(float(cell.strip(" |").replace(",", "")) >= 0 for row in figures for cell in row)
