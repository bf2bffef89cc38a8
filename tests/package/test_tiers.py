"""Each test runs in some stage, the stages report their costs, and a build is reused only for the same sources."""

from __future__ import annotations

import collections
import fnmatch
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import tiers
from python_path import python_path

TREE = Path(__file__).parents[2]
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
    (tmp_path / "costly.txt").write_text("tests/test_a.py::test_costly\ntests/test_b.py\n")
    (tmp_path / "tests/test_b.py").write_text("def test_in_costly_file(): pass")
    paths = python_path(TREE / "tests")
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": paths}

    def run(*options: str) -> dict[str, float]:
        (tmp_path / "costs").write_text("")
        command = [sys.executable, "-m", "pytest", *options]
        output = subprocess.check_output(command, cwd=tmp_path, env=os.environ | environment | {"CI_COSTS": "costs"})
        assert re.search(rb"^gate: .* processor .* tests/test_a.py$", output, re.M)
        costs = re.findall(r"(\S+) \S+ .*::test_(.*)", (tmp_path / "costs").read_text())
        return {name: float(seconds) for seconds, name in costs}

    assert list(run()) == list(run("tests")) == ["quick"]
    costly = run("-m", "costly")
    assert list(costly) == ["costly[0]", "in_costly_file"]
    assert costly["costly[0]"] > 0.05, "the child process was not counted"
    assert list(run("-m", "slow")) == ["costly[1]", "costly[2]", "slow"]
    assert list(run("tests/test_a.py", "tests/test_b.py")) == ["quick", *costly]


def test_each_sample_names_an_existing_function() -> None:
    for pattern in tiers.SAMPLES:
        file, function = pattern.split("::")
        functions = re.findall(r"\btest_\w+", (TREE / "tests" / file).read_text(encoding="utf-8"))
        assert fnmatch.filter(functions, function), pattern


def test_each_sample_has_every_service_and_the_samples_of_a_file_take_turns() -> None:
    cases = [f"{service}-{setup}" for service in ("etcd-3.5", "postgres") for setup in ("plain", "proxy", "read-only")]
    uses = collections.Counter()
    for _ in range(3):
        assert {case.partition("-")[0] for case in tiers.choose_sample(cases, 2, uses)} == {"etcd", "postgres"}
    assert set(uses) == set(cases)


def test_quick_tier_keeps_the_cheapest_files_of_each_folder_without_their_costly_functions() -> None:
    lines = ["0.1 0 tests/a::quick", "0.4 0 tests/a::cases[x y]", "0.4 0 tests/a::cases[z]", "0.5 0 tests/b::dearer"]
    lines += ["0 3 tests/c::waits", "0.5 0 tests/folder/d::only"]
    assert tiers.find_costly(lines) == ["tests/a::cases", "tests/b", "tests/c"]


def test_central_tests_exist_and_are_quick() -> None:
    for pattern in itertools.chain(*tiers.CENTRAL.values()):
        files, _, function = pattern.partition("::")
        paths = list((TREE / "tests").glob(files))
        assert paths, pattern
        for path in paths:
            names = fnmatch.filter(re.findall(r"def (test_\w+)", path.read_text(encoding="utf-8")), function or "*")
            quick = [name for name in names if not tiers.is_costly(f"{path.relative_to(TREE)}::{name}")]
            assert quick, pattern
            assert quick == names or not function, pattern


def test_central_tests_stay_quick_whatever_they_cost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiers, "CENTRAL", {"feature": ["b", "c::named"]})
    lines = ["0.1 0 tests/a::cheapest", "0.5 0 tests/b::usual", "9 0 tests/b::long", "9 0 tests/c::named[1]"]
    assert tiers.find_costly([*lines, "0.5 0 tests/d::other"]) == ["tests/b::long", "tests/d"]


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
