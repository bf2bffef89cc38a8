"""The interpreters of earlier releases, which noxfile.py names in QUORATE_<COMMIT>_PYTHON."""

import os

import pytest


def release(commit, *values):
    """Return the case of a test that takes a release's interpreter, and then ``values``.

    The case is named by the commit. The stage `upgrades` selects those of the last release, and `slow` runs all.
    """
    variable = f"QUORATE_{commit.upper()}_PYTHON"
    python = os.environ.get(variable)
    return pytest.param(python, *values, id=commit, marks=pytest.mark.skipif(not python, reason=f"set {variable}"))
