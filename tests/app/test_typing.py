"""Type checkers know the methods of ``Cart.at(key)`` without a plugin: right programs pass, wrong ones do not."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from app.support.paths import TYPED
from app.support.type_checks import run_mypy

SOURCES = Path(__file__).parents[2] / "src"
PYRIGHT = shutil.which("pyright") or shutil.which("basedpyright")
WRONG = {
    number
    for number, line in enumerate((TYPED / "bad.py").read_text(encoding="utf-8").splitlines(), 1)
    if "# wrong:" in line
}


@pytest.mark.slow
def test_mypy_accepts_right_programs_and_reports_wrong_calls(tmp_path: Path) -> None:
    result = run_mypy(tmp_path, TYPED, "good.py", "bad.py", env={"MYPYPATH": str(SOURCES), "PATH": ""})
    reported = re.findall(r"^(\w+)\.py:(\d+): error", result.stdout, re.MULTILINE)
    assert {int(line) for _, line in reported} == WRONG, result.stdout + result.stderr
    assert {file for file, _ in reported} == {"bad"}, result.stdout


@pytest.mark.slow
@pytest.mark.skipif(PYRIGHT is None, reason="neither pyright nor basedpyright is installed")
def test_pyright_accepts_right_programs_and_reports_wrong_calls(tmp_path: Path) -> None:
    import msgspec

    settings = {
        "extraPaths": [str(SOURCES), str(Path(msgspec.__file__).parents[1])],
        "typeCheckingMode": "standard",
    }
    for name in ("good.py", "bad.py"):
        shutil.copy(TYPED / name, tmp_path)
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    result = subprocess.run(
        [str(PYRIGHT), "--outputjson", "-p", str(tmp_path)], capture_output=True, text=True, check=False
    )
    reported = [
        diagnostic
        for diagnostic in json.loads(result.stdout)["generalDiagnostics"]
        if diagnostic["severity"] == "error"
    ]
    assert {diagnostic["range"]["start"]["line"] + 1 for diagnostic in reported} == WRONG, result.stdout
    assert {Path(diagnostic["file"]).name for diagnostic in reported} == {"bad.py"}, result.stdout
