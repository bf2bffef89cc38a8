"""A missing extension raises an error that says what to do. There is no slower replacement."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.parametrize("module", ["_ring", "_hash", "_member"])
def test_missing_extension_error_says_what_to_do(module: str) -> None:
    # None in sys.modules makes an import fail as a missing file does.
    program = f"import sys; sys.modules['quorate.ring.{module}'] = None; import quorate.ring"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    last = done.stderr.strip().splitlines()[-1]
    assert last.startswith(f"ImportError: the compiled module quorate.ring.{module} is missing: run 'pip install"), last
    assert "python setup.py build_ext --inplace" in last


def test_other_missing_modules_are_reported_unchanged() -> None:
    program = "import sys; sys.modules['quorate.limits'] = None; import quorate.ring"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "the compiled module" not in done.stderr
    assert "quorate.limits" in done.stderr.strip().splitlines()[-1]
