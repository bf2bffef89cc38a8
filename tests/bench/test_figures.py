"""Results describe their machine, and the tables that are copied from them can be read without a calculator."""

import os
import re
import runpy
import subprocess
import sys
import threading
import time
from argparse import Namespace
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
BENCH = TREE / "bench"
if not BENCH.exists():
    pytest.skip("bench/ is not here", allow_module_level=True)
FIGURES = runpy.run_path(str(BENCH / "common/figures.py"))
MACHINE = r"^.+, \d+ cores, disk sync [\d,]+ µs, Python 3\S+ \(.+, (?:shared|static), .*PGO.*\), Python loop \d+ ns"


@pytest.mark.parametrize("command", ["-c 'print(1)'", "-m bench machine"])
def test_result_describes_its_machine_once(command, tmp_path, monkeypatch):
    measure = FIGURES["measure"]
    monkeypatch.setitem(measure.__globals__, "RESULTS", tmp_path)
    monkeypatch.setitem(measure.__globals__, "FIGURES", {"sample": [command]})
    measure("sample", Namespace(options=""))
    assert len(re.findall(MACHINE, (tmp_path / "sample.md").read_text("utf-8"), re.M)) == 1


def test_missing_folder_is_refused(tmp_path):
    command = [sys.executable, BENCH / "__main__.py", "machine", "--dir", tmp_path / "absent"]
    assert "expected an existing folder" in subprocess.run(command, capture_output=True, text=True).stderr


def test_no_benchmark_has_its_own_description_of_the_machine():
    files = [file.name for file in BENCH.rglob("*.py") if "cpu_count()} cores" in file.read_text("utf-8")]
    assert files == ["output.py"]


@pytest.mark.parametrize(
    ("arguments", "is_shared", "description"),
    [
        ("--enable-shared", True, "shared, no PGO, no LTO"),
        ("--enable-optimizations --with-lto=full", False, "static, PGO, LTO"),
        ("--enable-optimizations --with-lto=no", False, "static, PGO, no LTO"),
        ("--enable-shared", False, "static, PGO and LTO not reported"),
    ],
)
def test_build_of_python_is_described_only_as_far_as_it_is_known(arguments, is_shared, description):
    compilation = runpy.run_path(str(BENCH / "common/environment.py"))["compilation"]
    config = {"CONFIG_ARGS": arguments, "Py_ENABLE_SHARED": "--enable-shared" in arguments}
    assert compilation(config, is_shared) == description


def test_readme_has_the_command_and_the_results_of_the_micro_benchmarks():
    readme = (TREE / "README.md").read_text("utf-8")
    [block] = re.findall(r"<!-- command: micro-benchmarks -->\n```sh\n(.*?)```", readme, re.S)
    assert FIGURES["FIGURES"]["core"] == [f"-m {block.splitlines()[-1]}"]
    stale, count = re.subn(r"\| [\d,]+ ns", "| 0 ns", readme)
    assert (count, FIGURES["with_current_figures"](stale)) == (10, readme)


def test_micro_benchmarks_in_another_unit_are_converted():
    output = "benchmark 'add': 1 tests\nName (time in us)  Median  IQR\ntest_add[Quorate]  1.5000 (1.0)  0.1 (1.0)\n\n"
    assert FIGURES["core_table"](output).endswith("| add | 1,500 ns | – | – |\n")


def test_manual_shows_no_median_of_ratios_beside_medians_of_figures():
    page = (TREE / "docs/benchmarks.md").read_text("utf-8")
    titles = {"of the echo", "time over the floor", "over the plain run", "Quorate / best peer", "`enqueue`, in puts"}
    assert titles.isdisjoint(cell for line in page.splitlines() for cell in FIGURES["cells"](line))


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")
def test_processor_time_includes_threads_that_have_ended():
    processor_seconds = runpy.run_path(str(BENCH / "common/processes.py"))["processor_seconds"]
    thread = threading.Thread(target=sum, args=(range(1_000_000),))
    thread.start()
    thread.join()
    assert time.process_time() <= processor_seconds(os.getpid()) <= time.process_time()
