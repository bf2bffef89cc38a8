"""setup.py names a missing compiler or missing headers with the package to install, and compiles only changed files."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]


def last_line(*arguments: str, **environment: str) -> str:
    """Run Python in the tree, expect it to fail, and return the last line that it prints."""
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=TREE,
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 1, done.stdout
    return done.stdout.splitlines()[-1]


@pytest.mark.parametrize("variable", ["CC", "CXX"])
def test_missing_compiler_is_named_with_its_package(variable: str) -> None:
    line = last_line("setup.py", "--version", **{variable: "/nowhere/compiler -pipe"})
    assert line.startswith("cannot build quorate: the compiler '/nowhere/compiler' is not on PATH; install g++")


@pytest.mark.parametrize("environment", [{"CXX": "false"}, {"CFLAGS": "-fno-such-option"}])
def test_broken_compiler_is_not_reported_as_missing_headers(environment: dict[str, str]) -> None:
    assert "does not work; check the variables" in last_line("setup.py", "--version", **environment)


def test_old_compiler_is_named_with_the_version_to_install() -> None:
    assert "too old for -std=gnu23; install GCC 16" in last_line("setup.py", "--version", CC="gcc -std=gnu23-unknown")


def test_missing_headers_are_named_with_their_package() -> None:
    program = "import runpy, sysconfig; sysconfig.get_path = lambda name: '/nowhere'; runpy.run_path('setup.py')"
    line = last_line("-c", program, CPATH="", CPLUS_INCLUDE_PATH="", C_INCLUDE_PATH="")
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    assert line.startswith("cannot build quorate: Python's headers are missing")
    assert f"install python{version}-dev" in line


def test_compiled_files_are_reused_after_a_new_cython_installation(tmp_path: Path) -> None:
    """pip installs a new Cython for each build, and its files are newer than ours."""
    pytest.importorskip("Cython")
    pytest.importorskip("setuptools.modified")
    shutil.copy(TREE / "setup.py", tmp_path)
    package = tmp_path / "src" / "quorate"
    package.mkdir(parents=True)
    (package / "_number.pyx").write_text("from libc.stdint cimport uint8_t\ncdef uint8_t number = 1\n")

    def build() -> float:
        command = [sys.executable, "setup.py", "-q", "build_ext"]
        subprocess.run(command, cwd=tmp_path, env={**os.environ, "QUORATE_BUILD": "dev"}, check=True)
        return next(tmp_path.rglob("_number*.so")).stat().st_mtime

    build()
    for age, pattern in enumerate(("*.so", "*.o", "*.c", "*.pyx")):
        for path in tmp_path.rglob(pattern):
            os.utime(path, (10**9 - age, 10**9 - age))
    assert build() == 10**9
