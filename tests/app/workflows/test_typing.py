"""mypy and pyright know the inputs, results, steps and signals of a workflow, and the arguments of a schedule."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import msgspec
import pytest

from app.support.paths import TYPED
from app.support.type_checks import run_mypy
from app.test_typing import PYRIGHT, SOURCES

PROGRAMS = ("workflow.py", "database.py", "schedules.py")
WRONG = {
    (name, number)
    for name in PROGRAMS
    for number, line in enumerate((TYPED / name).read_text("utf-8").splitlines(), 1)
    if "# wrong:" in line
}

pytestmark = pytest.mark.slow


def test_mypy_reports_exactly_the_wrong_lines(tmp_path):
    for name in PROGRAMS:
        shutil.copy(TYPED / name, tmp_path)
    environment = {"MYPYPATH": str(SOURCES), "PATH": ""}
    result = run_mypy(tmp_path, tmp_path, "--follow-imports=silent", *PROGRAMS, env=environment)
    reported = re.findall(r"^(\w+\.py):(\d+): error", result.stdout, re.MULTILINE)
    assert {(name, int(line)) for name, line in reported} == WRONG, result.stdout


@pytest.mark.skipif(PYRIGHT is None, reason="neither pyright nor basedpyright is installed")
def test_pyright_reports_exactly_the_wrong_lines(tmp_path):
    for name in PROGRAMS:
        shutil.copy(TYPED / name, tmp_path)
    settings = {"extraPaths": [str(SOURCES), str(Path(msgspec.__file__).parents[1])], "typeCheckingMode": "standard"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    result = subprocess.run([PYRIGHT, "--outputjson", "-p", tmp_path], capture_output=True, text=True, check=False)
    errors = [one for one in json.loads(result.stdout)["generalDiagnostics"] if one["severity"] == "error"]
    assert {(Path(one["file"]).name, one["range"]["start"]["line"] + 1) for one in errors} == WRONG, result.stdout
