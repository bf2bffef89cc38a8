"""Each test runs in some stage, the stages report their costs, and a build is reused only for the same sources."""

from __future__ import annotations

import collections
import fnmatch
import os
import re
import subprocess
import sys
from pathlib import Path

import tiers

TREE = Path(__file__).parents[2]
SCRIPT = (TREE / ".ci/run").read_text(encoding="utf-8")
NOXFILE = (TREE / "noxfile.py").read_text(encoding="utf-8")
SAMPLE = """
import pytest, subprocess, sys
def test_quick(): pass
@pytest.mark.parametrize("seed", range(3))
def test_costly(seed): subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.1: pass"])
@pytest.mark.slow
def test_slow(): pass
"""
SAMPLE_TIERS = """
import tiers
tiers.COSTLY = tiers.Path("costly.txt")
tiers.SAMPLES = {"test_a.py::*": 1}
"""


def test_each_tier_runs_in_its_stage_and_is_measured(tmp_path: Path) -> None:
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(SAMPLE)
    (tmp_path / "tests/conftest.py").write_text((TREE / "tests/conftest.py").read_text("utf-8") + SAMPLE_TIERS)
    (tmp_path / "costly.txt").write_text("tests/test_a.py::test_costly\n")
    paths = os.pathsep.join(filter(None, [str(TREE / "tests"), os.environ.get("PYTHONPATH")]))
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": paths}

    def run(*options: str) -> dict[str, float]:
        (tmp_path / "costs").write_text("")
        command = [sys.executable, "-m", "pytest", *options]
        output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | environment | {"CI_COSTS": "costs"})
        assert re.search(rb"^gate: .* processor .* tests/test_a.py$", output, re.M)
        costs = re.findall(r"(\S+) \S+ .*::test_(.*)", (tmp_path / "costs").read_text())
        return {name: float(seconds) for seconds, name in costs}

    [in_gate] = re.findall(r"-m '(costly .*?)'", SCRIPT)
    [at_night] = re.findall(r'^ALL_TIERS = "(.*)"', NOXFILE, re.M)
    assert re.search(r"^def repetitions.*\n(.+\n)*    run_tests\(session, \"-m\", ALL_TIERS\)$", NOXFILE, re.M)
    assert list(run()) == ["quick"]
    [(name, seconds)] = run("-m", in_gate).items()
    assert name == "costly[0]"
    assert seconds > 0.05, "the child process was not counted"
    assert list(run("-m", at_night)) == list(run("tests")) == ["quick", "costly[0]", "costly[1]", "costly[2]"]


def test_each_sample_names_an_existing_function() -> None:
    for pattern in tiers.SAMPLES:
        file, function = pattern.split("::")
        functions = re.findall(r"def (test_\w+)", (TREE / "tests" / file).read_text(encoding="utf-8"))
        assert fnmatch.filter(functions, function), pattern


def test_each_sample_has_every_service_and_the_samples_of_a_file_take_turns() -> None:
    cases = [f"{service}-{setup}" for service in ("etcd-3.5", "postgres") for setup in ("plain", "proxy", "read-only")]
    uses = collections.Counter()
    for _ in range(3):
        assert {case.partition("-")[0] for case in tiers.choose_sample(cases, 2, uses)} == {"etcd", "postgres"}
    assert set(uses) == set(cases)


def test_plain_run_keeps_the_cheapest_functions_and_one_of_each_file() -> None:
    lines = ["0.1 0 a::quick", "0.4 0 a::cases[x y]", "0.4 0 a::cases[z]", "0.9 0 b::only", "0 3 a::waits"]
    assert tiers.find_costly(lines) == ["a::cases", "a::waits"]


def test_failure_of_a_stage_in_the_background_is_reported_with_its_time(tmp_path: Path) -> None:
    for folder in ("logs", "tree", "cache", "cache/costs", "cache/logs"):
        (tmp_path / folder).mkdir()
    functions = SCRIPT[SCRIPT.index("# Prints the live processes") : SCRIPT.index("# Like `stage`")]
    program = f"""
        work=$PWD cache=cache failed=; declare -A running=()
        {functions}
        fail() {{ echo reason >&2; false; echo unreachable; }}
        start first fail; stage second echo 'gate: note'; finish_all; echo "failed:$failed"
    """
    output = subprocess.check_output(["bash", "-euo", "pipefail", "-c", program], cwd=tmp_path, text=True)
    times = r" +\d+ s, processor +\d+ s"
    failure = f"reason\nthe whole log is in cache/logs/first\nfirst{times} FAILED"
    assert re.fullmatch(f"second{times}\n    note\n{failure}\nfailed: first\n", output)
    assert (tmp_path / "cache/logs/first").read_text() == "reason\n"


def test_build_looks_up_to_date_only_for_equal_sources(tmp_path: Path) -> None:
    files = {"new/src/same.pyx": "1", "old/src/same.pyx": "1", "new/src/edited.pyx": "2", "old/src/edited.pyx": "3"}
    files |= {f"new/build/lib.linux/{name}.abi.so": "" for name in ("same", "edited", "added")}
    for age, (name, text) in enumerate(reversed(files.items())):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (10**9 - age, 10**9 - age))
    subprocess.run([sys.executable, TREE / ".ci/reuse_build.py", "new", "old"], cwd=tmp_path, check=True)
    times = {path.name: path.stat().st_mtime for path in (tmp_path / "old").rglob("*")}
    assert times["same.pyx"] < times["same.abi.so"]
    assert times["edited.pyx"] > times["edited.abi.so"]
    assert "added.abi.so" not in times
