"""The micro-benchmarks of the README as one table. Each round runs `test_core.py` in a new process."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from common.output import machine, spread, table

LIBRARIES = ("Quorate", "uhashring", "plain Python")


def run_pytest() -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        arguments = ["-q", str(Path(__file__).with_name("test_core.py")), f"--benchmark-json={report}"]
        result = subprocess.run([sys.executable, "-m", "pytest", *arguments], capture_output=True, text=True)
        if result.returncode:
            raise SystemExit(f"{result.stdout}{result.stderr}the micro-benchmarks failed: see the output above")
        return list(json.loads(report.read_text("utf-8"))["benchmarks"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print(machine(), end="\n\n", flush=True)
    times: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for result in run_pytest():
            times[result["group"]][result["param"]].append(1e9 * result["stats"]["median"])
    rows = [[operation, *(spread(own[name], unit="ns") for name in LIBRARIES)] for operation, own in times.items()]
    print(table(["processor time to", *LIBRARIES], rows))
