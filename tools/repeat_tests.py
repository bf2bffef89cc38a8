"""Repeat the gate's tests beside busy processes, and count the failures of each test. Exit code 1 if there are any.

    python tools/repeat_tests.py [--rounds 10] [--load PROCESSES] [--logs FOLDER] [-- PYTEST ARGUMENTS]

Load makes rare races more likely. The output of each round that fails is kept.
"""

import argparse
import collections
import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree

TREE = Path(__file__).resolve().parents[1]
SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"  # ends with this script


def run_round(arguments: list[str], log: Path) -> set[str]:
    """Run pytest once and return the tests that failed."""
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        report = Path(folder, "report.xml")
        command = [sys.executable, "-m", "pytest", "-q", "-p", "no:benchmark", f"--junitxml={report}", *arguments]
        status = subprocess.call(command, cwd=TREE, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        cases = ElementTree.parse(report).iter("testcase") if report.exists() else []
        failed = {
            f"{case.get('classname')}::{case.get('name')}"
            for case in cases
            if any(child.tag in ("failure", "error") for child in case)
        }
    return failed or ({f"pytest itself (exit code {status})"} if status else set())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--load", type=int, default=os.cpu_count(), help="busy processes; one for each core by default")
    parser.add_argument("--logs", type=Path, default=TREE / "build/repeat", help="folder for the failed rounds")
    gate_tests = ["-n", "auto", "-m", "not slow"]
    parser.add_argument("arguments", nargs="*", default=gate_tests, help="arguments of pytest")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"invalid --rounds {options.rounds}: expected at least 1")
    options.logs.mkdir(parents=True, exist_ok=True)
    failures: collections.Counter[str] = collections.Counter()
    finished = 0
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        for _ in range(options.load):
            stack.callback(stack.enter_context(subprocess.Popen([sys.executable, "-c", SPIN, str(os.getpid())])).kill)
        for number in range(1, options.rounds + 1):
            log = options.logs / f"round-{number}.log"
            failed = run_round(options.arguments, log)
            failures.update(failed)
            finished = number
            print(f"round {number}: " + (f"{len(failed)} failed, see {log}" if failed else "passed"), flush=True)
            if not failed:
                log.unlink()
    for test, count in failures.most_common():
        print(f"{count:4} of {finished}  {test}")
    return 1 if failures or finished < options.rounds else 0


if __name__ == "__main__":
    sys.exit(main())
