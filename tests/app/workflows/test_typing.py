"""mypy and pyright know the inputs, results, steps and signals of a workflow."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from app.support.paths import TYPED
from app.test_typing import PYRIGHT, SOURCES

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("name", ["workflow.py", "database.py"])]


def wrong_lines(name):
    lines = (TYPED / name).read_text("utf-8").splitlines()
    return {number for number, line in enumerate(lines, 1) if "# wrong:" in line}


def test_mypy_reports_exactly_the_wrong_lines(name, tmp_path):
    pytest.importorskip("mypy")
    shutil.copy(TYPED / name, tmp_path)
    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", name],
        cwd=tmp_path, env={"MYPYPATH": str(SOURCES), "PATH": ""}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    reported = re.findall(rf"^{name}:(\d+): error", result.stdout, re.MULTILINE)
    assert set(map(int, reported)) == wrong_lines(name), result.stdout


@pytest.mark.skipif(PYRIGHT is None, reason="neither pyright nor basedpyright is installed")
def test_pyright_reports_exactly_the_wrong_lines(name, tmp_path):
    shutil.copy(TYPED / name, tmp_path)
    settings = {"extraPaths": [str(SOURCES), str(Path(msgspec.__file__).parents[1])], "typeCheckingMode": "standard"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    result = subprocess.run([PYRIGHT, "--outputjson", "-p", tmp_path], capture_output=True, text=True, check=False)
    errors = [one for one in json.loads(result.stdout)["generalDiagnostics"] if one["severity"] == "error"]
    assert {error["range"]["start"]["line"] + 1 for error in errors} == wrong_lines(name), result.stdout
