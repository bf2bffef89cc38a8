"""The micro-benchmarks with several builds of Quorate, which take turns so that all see the same load.

Each build is a folder that was filled by ``pip install --no-deps --target FOLDER``. The table shows the best time of
each benchmark, and its ratio to the first build.

    python -m bench builds /tmp/before /tmp/after -k "raft or store"
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from common.processes import BENCH


def measure(build: Path, selection: str) -> dict[str, float]:
    """Run the selected benchmarks once, and return the best time of each in seconds."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        options = ["-q", "-k", selection, "--benchmark-only", f"--benchmark-json={report}"]
        options += ["--benchmark-max-time=0.1", "--benchmark-min-time=0.0002"]  # the clock is too slow for single calls
        result = subprocess.run(
            [sys.executable, "-m", "pytest", BENCH, *options],
            env={**os.environ, "PYTHONPATH": str(build.resolve())},
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode:
            raise SystemExit(f"{result.stdout}{result.stderr}cannot measure {build}: see the output of pytest above")
        return {row["fullname"]: row["stats"]["min"] for row in json.loads(report.read_text())["benchmarks"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("builds", nargs="+", type=Path, metavar="FOLDER")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="select benchmarks, as in pytest")
    parser.add_argument("--rounds", type=int, default=5, help="turns of each build (default: 5)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"invalid --rounds {options.rounds}: expected 1 or more")
    for build in options.builds:
        if not any(build.glob("quorate/ring/*.so")):  # Python would silently use the installed build
            parser.error(f"no build in {build}: run `pip install --no-deps --target {build} .`")

    rounds = [[measure(build, options.k) for build in options.builds] for _ in range(options.rounds)]
    print("| benchmark |", *(f"{build} |" for build in options.builds))
    print("|---|" + "---:|" * len(options.builds))
    for name in rounds[0][0]:
        best = [min(times[name] for times in turns) for turns in zip(*rounds, strict=True)]
        print(f"| {name} |", *(f"{seconds * 1e6:,.3f} µs ({seconds / best[0]:.2f}) |" for seconds in best))
