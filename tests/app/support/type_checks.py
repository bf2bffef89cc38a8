"""Runs mypy for the tests, with one cache, so that it analyzes Quorate and its libraries only once."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest


def run_mypy(
    tmp_path: Path, folder: Path, *arguments: str, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``mypy --strict`` in a folder. The cache lies above the test's ``tmp_path``, where all workers find it."""
    pytest.importorskip("mypy")
    shared = tmp_path.parents[1] if "PYTEST_XDIST_WORKER" in os.environ else tmp_path.parent
    command = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={shared / 'mypy'}", *arguments]
    with (shared / "mypy.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the examples have modules of the same name
        return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
