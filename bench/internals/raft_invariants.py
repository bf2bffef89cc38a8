"""The cost of checking the invariants of the Raft core: `python -m bench raft-invariants`.

The check cannot be switched off. So this script builds a copy of the tree without it, and runs the step benchmarks of
both builds in turns.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHECK = "    if broken_invariant(core) != NULL or (QUORATE_DEEP_CHECKS and broken_log_invariant(core) != NULL):\n"
STEPS = "test_step_propose or test_step_acknowledgement or test_step_heartbeat or test_step_tick"
OPTIONS = ["-p", "no:cacheprovider", "--benchmark-only", "--benchmark-json"]
ROUNDS = 10


def without_invariants(folder: Path) -> Path:
    """Build a copy of the tree without the check, and return its path."""
    copy = folder / "tree"
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".git", ".hypothesis", "docs", "tests"))
    step = copy / "src" / "quorate" / "raft" / "step.pxi"
    text = step.read_text(encoding="utf-8")
    assert text.count(CHECK) == 1, "the check in step.pxi has changed: update CHECK"
    step.write_text(text.replace(CHECK, "    if 0:\n"), encoding="utf-8")
    subprocess.run([sys.executable, "setup.py", "-q", "build_ext", "--inplace"], cwd=copy, check=True)
    return copy


def measure(tree: Path, folder: Path) -> dict[str, float]:
    """Return the best time of each step in nanoseconds."""
    results = folder / "results.json"
    subprocess.run(
        [sys.executable, "-m", "pytest", str(ROOT / "bench/micro/test_raft.py"), "-q", "-k", STEPS, *OPTIONS, results],
        env=os.environ | {"PYTHONPATH": str(tree / "src")},
        cwd=folder,
        stdout=subprocess.DEVNULL,
        check=True,
    )
    benchmarks = json.loads(results.read_text(encoding="utf-8"))["benchmarks"]
    return {row["name"]: row["extra_info"]["nanoseconds_each_best"] for row in benchmarks}


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        bare = without_invariants(folder)
        checked: dict[str, float] = {}
        unchecked: dict[str, float] = {}
        for _ in range(ROUNDS):
            for tree, best in ((ROOT, checked), (bare, unchecked)):
                for name, nanoseconds in measure(tree, folder).items():
                    best[name] = min(nanoseconds, best.get(name, nanoseconds))
    # The best round counts, because other programs can only make a step slower.
    for name, with_checks in checked.items():
        bare_step = unchecked[name]
        print(f"{name:36} {with_checks:6.1f} ns, without {bare_step:6.1f}: {with_checks / bare_step - 1:+.1%}")
    print(f"{'all':36} {sum(checked.values()) / sum(unchecked.values()) - 1:+.1%}")
