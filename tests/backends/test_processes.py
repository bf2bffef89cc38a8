"""Clients of other services in forked workers, and in programs patched by gevent.

The tests with a Quorate cluster use the same programs.
"""

from __future__ import annotations

import json
import subprocess
import sys

from recipes.test_gevent import PROGRAM as GREEN
from services.test_processes import FORKED


def run(program: str, *arguments: str) -> str:
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


def test_forked_worker_continues_with_the_settings_of_its_parent(plain_url: str) -> None:
    assert run(FORKED, plain_url) == ""  # the program has the checks, and fails if one does


def test_other_greenlets_run_while_one_waits_for_a_lock(plain_url: str) -> None:
    report = json.loads(run(GREEN, plain_url, "remote"))
    assert report["lock"][0] == 1
    for name in ("lock", "on_lost", "watch", "waits", "asyncio"):
        assert report[name][1] > 2, f"no other greenlet ran during {name}"
