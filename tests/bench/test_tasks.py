"""`python -m bench tasks` drives real workers to the end of their tasks, and prints the tables of the manual."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not (TREE / "bench").exists(), reason="bench/ is not here")


def heads(page):
    return re.findall(r"^(\|.*)\n\| --- ", page, re.M)


@pytest.mark.slow
def test_run_without_peers_prints_the_tables_of_the_stored_result():
    command = [sys.executable, "-m", "bench", "tasks", "--only", "peers", "steps", "--rounds=1", "--seconds=0.3"]
    result = subprocess.run(command, cwd=TREE, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert heads(result.stdout) == heads((TREE / "bench/results/tasks.md").read_text("utf-8")) != []
