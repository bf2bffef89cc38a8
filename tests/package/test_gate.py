"""The scripts that run the checks: the stages of .ci/run, the plugins that they rely on, and tests/nightly/repeat."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from allowed_skips import ALLOWED
from backends import servers

TREE = Path(__file__).parents[2]
SCRIPT = (TREE / ".ci/run").read_text(encoding="utf-8")


def stages(kind: str) -> list[str]:
    return re.findall(rf"^{kind}='(.*?)'", SCRIPT, re.M)[0].split()


def test_every_stage_is_defined_once_and_runs_in_the_gate_or_at_night() -> None:
    sessions = re.findall(r"^@stage\ndef (\w+)", (TREE / "noxfile.py").read_text(encoding="utf-8"), re.M)
    functions = re.findall(r"^stage_(\w+)\(\)", SCRIPT, re.M)
    assert sorted([*sessions, *functions]) == sorted(["tools", *stages("gate"), *stages("nightly")])
    assert f"CI_STAGES='{' '.join(stages('nightly'))}'" in (TREE / ".ci/nightly").read_text(encoding="utf-8")


def test_unknown_stage_is_refused() -> None:
    environment = {**os.environ, "CI_STAGES": "lint tpyes"}
    result = subprocess.run(["bash", TREE / ".ci/run"], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert "unknown stage or argument 'tpyes'" in result.stderr


def run_sample(folder: Path, source: str, *options: str, stage: str = "") -> subprocess.CompletedProcess[str]:
    """Run pytest with the plugins of tests/conftest.py on a passing test, and on a second file with some source."""
    (folder / "test_passing.py").write_text("def test_passes(): pass\n")
    (folder / "test_sample.py").write_text(f"import pytest\n{source}\n")
    paths = os.pathsep.join(filter(None, [str(TREE / "tests"), os.environ.get("PYTHONPATH")]))
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "PYTHONPATH": paths}
    environment = {**os.environ, **environment, "CI_CURRENT_STAGE": stage}
    command = [sys.executable, "-m", "pytest", "-p", "allowed_skips", "-p", "app_variants", *options]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("options", [[], ["-p", "xdist.plugin", "-n", "1"]], ids=["alone", "xdist"])
@pytest.mark.parametrize("source", ["def test_a(): pytest.skip('absent')", "pytest.importorskip('absent')"])
def test_unlisted_skip_fails_a_stage(tmp_path: Path, source: str, options: list[str]) -> None:
    result = run_sample(tmp_path, source, *options, stage="test")
    assert result.returncode == 1, result.stdout + result.stderr
    assert re.search(r"the stage test does not allow =+\s+test_sample.py\S*: .*absent", result.stdout)


@pytest.mark.parametrize(("stage", "status"), [("test", 0), ("package", 1), ("", 0)])
def test_skip_is_allowed_in_its_own_stages_and_outside_the_gate(tmp_path: Path, stage: str, status: int) -> None:
    result = run_sample(tmp_path, "def test_a(): pytest.skip('QUORATE_DIST names no folder')", stage=stage)
    assert result.returncode == status, result.stdout + result.stderr


def test_allowed_skips_name_existing_stages() -> None:
    assert {stage for allowed in ALLOWED for stage in allowed.stages} <= {*stages("gate"), *stages("nightly")}


@pytest.mark.parametrize(("undo_order", "status"), [("second, first", 0), ("first, second", 1)])
def test_file_fails_if_it_leaves_a_constant_replaced(tmp_path: Path, undo_order: str, status: int) -> None:
    source = f"""
from quorate.recipes import permits
def test_a():
    first, second = pytest.MonkeyPatch(), pytest.MonkeyPatch()
    first.setattr(permits, "RETRY_SECONDS", 1)
    second.setattr(permits, "RETRY_SECONDS", 2)
    for patch in {undo_order}: patch.undo()
"""
    result = run_sample(tmp_path, source, "-p", "leaked_patches")
    assert result.returncode == status, result.stdout + result.stderr
    assert ("did not restore quorate.recipes.permits.RETRY_SECONDS" in result.stdout) == bool(status)


def test_run_on_another_store_fails_if_it_starts_no_worker(tmp_path: Path) -> None:
    result = run_sample(tmp_path, "@pytest.mark.skip\ndef test_a(): pass", "--store=postgres", "test_sample.py")
    assert result.returncode == 1, result.stdout + result.stderr
    assert "no workers ran" in result.stdout


@pytest.mark.parametrize("generated", ["Py_MOD_GIL_NOT_USED", "something else", None])
def test_each_module_must_be_generated_and_declare_free_threading(tmp_path: Path, generated: str | None) -> None:
    for folder in ("src", "build/cython-release/src"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "src/_a.pyx").touch()
    if generated:
        (tmp_path / "build/cython-release/src/_a.cpp").write_text(generated)
    [function] = re.findall(r"^check_free_threading\(\) .*?^}", SCRIPT, re.M | re.S)
    result = subprocess.run(["bash", "-ec", f"{function}; check_free_threading"], cwd=tmp_path, check=False)
    assert (result.returncode == 0) == (generated == "Py_MOD_GIL_NOT_USED")


def test_repeat_counts_the_failures_of_each_test(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(
        "import pathlib\n"
        "def test_passes(): pass\n"
        "def test_fails(): assert False\n"
        "def test_fails_later(): pathlib.Path(__file__).with_name('ran').mkdir()\n"
    )
    command = [sys.executable, TREE / "tests/nightly/repeat", "--rounds=2", "--load=1", f"--logs={tmp_path}"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    result = subprocess.run([*command, "--", tmp_path], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stderr
    assert re.findall(r"(\d) of 2 .*::(\w+)", result.stdout) == [("2", "test_fails"), ("1", "test_fails_later")]
    assert "FileExistsError" in (tmp_path / "round-2.log").read_text()


def test_server_that_the_user_names_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_SERVERS", str(tmp_path / "servers"))
    for program in (tmp_path / "first", tmp_path / "second"):
        program.touch(0o755)
        monkeypatch.setenv("QUORATE_ETCD", str(program))
        assert (servers.prepared("etcd-3.6") / "etcd").samefile(program)
    monkeypatch.setenv("QUORATE_ETCD", str(tmp_path / "typo"))
    with pytest.raises(FileNotFoundError, match="is not a program"):
        servers.prepared("etcd-3.6")
