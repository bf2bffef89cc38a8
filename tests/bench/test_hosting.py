"""`python -m bench hosting` counts repeated and lost tasks from their own log."""

import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(not (TREE / "bench").exists(), reason="bench/ is not here")


def read_log(folder, story):
    """Return the log of a story such as ``1 sent short-1, 2 event``. Its last line is still being written."""
    entries = [[float(time), kind, "".join(task), ""] for time, kind, *task in map(str.split, story.split(","))]
    (folder / "log").write_text("".join(f"{json.dumps(entry)}\n" for entry in entries) + '[99, "do', "utf-8")
    return runpy.run_path(str(TREE / "bench/hosting/log.py"))["Log"](folder / "log")


def test_interrupted_task_is_repeated_but_not_done_twice(tmp_path):
    story = "1 begun a, 1 begun b, 2 event, 5 begun a, 6 begun b, 7 done b, 8 done a, 8 done b, 9 begun c"
    log = read_log(tmp_path, story)
    assert (log.repeated("begun"), log.repeated("done"), log.seconds_to_last_repeat()) == (
        {"a": 2, "b": 2},
        {"b": 2},
        4,
    )


def test_only_an_accepted_task_can_be_lost(tmp_path):
    log = read_log(tmp_path, "1 sent a, 2 accepted b, 3 accepted c, 4 begun c, 5 accepted d, 6 begun d, 7 done d")
    assert log.lost() == {"b", "c"}


@pytest.mark.parametrize(
    ("story", "waits"),
    [
        ("5 sent short-1, 22 begun short-1, 40 begun short-1", [2]),  # without the outage and the repeat
        ("21 sent short-1, 50 sent short-2, 80 begun short-1, 81 begun short-2", [31, 59]),
        ("21 sent short-1, 50 sent short-2, 51 begun short-2", [1, 30]),  # the first one was refused
        ("5 sent short-1, 6 sent short-2, 36 sent short-3, 37 begun short-3", [1, 17]),  # the second one hung
    ],
)
def test_waits_count_from_the_return_of_the_database(tmp_path, story, waits):
    log = read_log(tmp_path, f"0 sent short-0, 1 begun short-0, 2 event, 2 down, 20 up, {story}")
    assert log.waits() == waits


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_tasks_of_a_killed_worker_are_repeated_and_not_lost():
    command = [sys.executable, "-m", "bench", "hosting", "--only=events", "--events=kill", "--long-seconds=10"]
    result = subprocess.run(command, cwd=TREE, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert re.search(r"^\| `kill -9` of a worker \| [1-9]\d* / 0; ", result.stdout, re.M), result.stdout
