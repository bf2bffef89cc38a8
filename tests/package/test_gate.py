"""The scripts that run the checks: the stages of .ci/run, and tests/nightly/repeat."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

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
