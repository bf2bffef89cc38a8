"""Each compiled module is installed, has a stub, and does not enable the GIL."""

from __future__ import annotations

import importlib
import importlib.machinery
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import quorate

TREE = Path(__file__).parents[2]
SOURCES = sorted(path for path in (TREE / "src/quorate").rglob("*.pyx") if path.stem != "_session_rig")  # not released
TYPED = sorted(path for path in (TREE / "src/quorate").rglob("*.pxd") if path.with_suffix(".py").exists())


def names_of(paths: list[Path]) -> list[str]:
    return [".".join(path.relative_to(TREE / "src").with_suffix("").parts) for path in paths]


NAMES = names_of(SOURCES)


@pytest.mark.parametrize("name", NAMES + names_of(TYPED))
def test_module_is_compiled(name: str) -> None:
    file = importlib.import_module(name).__file__
    assert file
    assert file.endswith(tuple(importlib.machinery.EXTENSION_SUFFIXES))


@pytest.mark.parametrize("source", SOURCES, ids=NAMES)
def test_module_has_a_stub(source: Path) -> None:
    assert source.with_suffix(".pyi").exists(), f"{source.name} needs a .pyi beside it"
    installed = Path(quorate.__file__).parent / source.relative_to(TREE / "src" / "quorate")
    assert installed.with_suffix(".pyi").exists(), "the stub is not installed"


@pytest.mark.parametrize("source", SOURCES, ids=NAMES)
def test_module_has_no_typed_memoryview(source: Path) -> None:
    """A single one adds 20,000 lines of C to a module. Use a pointer or PyObject_GetBuffer instead."""
    for path in (source, *source.parent.rglob("*.px[di]")):
        assert not re.search(r"\w\[(::1|:)(, *(::1|:))*\] \w+", path.read_text(encoding="utf-8")), path.name


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="this Python always has a GIL")
def test_importing_all_modules_leaves_the_gil_disabled() -> None:
    code = (
        f"import sys, importlib; [importlib.import_module(name) for name in {NAMES}]; sys.exit(sys._is_gil_enabled())"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", code], check=True)
    assert not sys._is_gil_enabled(), "a library that the tests import has turned the GIL on, so they all run with it"
