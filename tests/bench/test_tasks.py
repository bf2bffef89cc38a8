"""`python -m bench tasks` drives real workers to the end of their tasks, and prints the tables of the manual."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not (TREE / "bench").exists(), reason="bench/ is not here")


def heads(page):
    return re.findall(r"^(\|.*)\n\| --- ", page, re.M)


def bench(*arguments):
    result = subprocess.run([sys.executable, "-m", "bench", *arguments], cwd=TREE, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_every_system_has_a_module_and_a_style_for_each_kind_of_function():
    candidates = runpy.run_path(str(TREE / "bench/peers/queues/candidates.py"))
    modules = set()
    for workload in candidates["WORKLOADS"].values():
        assert workload.candidates[0].module == "quorate"
        for candidate in workload.candidates:
            modules.add(candidate.module)
            assert all(candidate.styles_for(kind, 2 if workload.has_backlog else None) for kind in candidate.kinds)
    assert modules == {"quorate", *candidates["PEERS"]}
    assert modules <= {file.stem for file in (TREE / "bench/peers/queues").iterdir()}


@pytest.mark.slow
def test_cost_of_a_run_is_compared_with_another_build():
    page = bench("workflows", "--only", "cost", "--rounds=1", f"--before={sys.executable}")
    assert re.findall(r"^\| (\w+ steps?) \| [\d,]+ \| [\d,]+ \| \d", page, re.M) == ["one step", "three steps"]


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_run_without_peers_prints_the_tables_of_the_stored_result():
    page = bench("tasks", "--only", "peers", "steps", "--rounds=1", "--seconds=0.3", "--backlog=900", "--kinds=plain")
    *rates, steps = heads(page)
    assert "transactional" in steps
    assert rates == heads((TREE / "bench/results/tasks.md").read_text("utf-8")) != []


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_life_of_a_task_is_measured():
    page = bench("task-life", "--tasks=50", "--rounds=1", "--bursts=100")
    assert {title.strip() for title in re.findall(r"^\| ([^|\d]+)", page, re.M)} == {
        "an enqueued task",
        "---",
        "commits in its whole life",
        "row writes in its whole life",
        "the worker's processor time for that life",
        "keys that stay for its retention",
        "WAL on PostgreSQL, until its end",
        "an urgent task / a small tenant's waits, after",
    }


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_processor_time_of_a_task_is_measured_on_both_stores():
    page = bench("tasks", "--only=cost", "--rounds=1", "--seconds=0.2", "--backlog=900", "--kinds=plain")
    assert len(re.findall(r"\| Quorate, [^|]+ \| [1-9][\d,]* \|", page)) == 4


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_cost_of_a_task_is_compared_at_each_size():
    sizes = ["--workers", "1", "2", "--waiting", "10", "500", "--groups", "1", "20", "--tasks=200", "--seconds=0.3"]
    page = bench("task-scale", "--on=nodes", "--rounds=1", *sizes)
    assert len(re.findall(r"^\| three nodes \|.*\d \|", page, re.M)) == 8
