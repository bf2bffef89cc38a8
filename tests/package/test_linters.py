"""The linters see all code: ruff the scripts without a suffix, and tools/lint_cython.py every part of a module."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from lint_cython import lint

pytest.importorskip("ruff")
pytest.importorskip("cython_lint")

TREE = Path(__file__).parents[2]
MODULE = {
    "_a.pxd": "from libc.stdint cimport uint8_t\n",
    "_a.pyx": 'import os\n\ninclude "part.pxi"\n',
    "part.pxi": '"""A part."""\n\ndef name(uint8_t number):\n    return os.name * number\n',
}


def test_ruff_checks_every_python_script() -> None:
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--show-files"]
    checked = {Path(line) for line in subprocess.check_output(command, cwd=TREE, text=True).splitlines()}
    scripts = {
        path.resolve()
        for folder in (".ci", "bench", "docs", "examples", "tests", "tools")
        for path in (TREE / folder).rglob("*")
        if path.is_file() and not path.suffix and not path.is_relative_to(TREE / "tests/releases")
        if re.match(rb"#!.*python", path.read_bytes())
    }
    assert scripts
    assert scripts - checked == set()


@pytest.mark.parametrize(
    ("name", "addition", "finding"),
    [
        ("_a.pyx", "", None),
        ("_a.pyx", "import sys\n", "_a.pyx:4: 'sys' imported but unused"),
        ("part.pxi", "from libc.string cimport memcpy\n", "part.pxi:5: 'memcpy' imported but unused"),
        ("part.pxi", "def other():\n    cdef int size\n", "part.pxi:6: 'size' defined but unused"),
        ("part.pxi", "size = = 1\n", "cannot be parsed"),
        ("part.pxi", "def broken(:\n", "cython-lint failed"),
        ("_a.pxd", "from libc.stdint cimport (\n    int8_t,\n)\n", "_a.pxd: 'int8_t' imported but unused"),
        ("lost.pxi", "pass\n", "lost.pxi: no module includes this file"),
    ],
)
def test_mistake_in_a_cython_file_is_reported(tmp_path: Path, name: str, addition: str, finding: str | None) -> None:
    for file, text in {**MODULE, name: MODULE.get(name, "") + addition}.items():
        (tmp_path / file).write_text(text)
    findings = lint([tmp_path])
    assert finding in "\n".join(findings) if finding else findings == []


def test_folder_without_cython_does_not_pass(tmp_path: Path) -> None:
    assert lint([tmp_path]) == [f"no Cython module in {tmp_path}"]
