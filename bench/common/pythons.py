"""The Python of another build, for the option --before."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys

LIBRARIES = ("uvloop", "msgspec", "pydantic")
"""These change the figures. Without uvloop, a build needs about a third more time for a call."""

_ADVICE = "expected a Python in which Quorate is installed"
_PRINT_VERSIONS = f"""
import importlib.metadata, platform
print("Python", platform.python_version())
for name in {LIBRARIES}:
    print(name, next((package.version for package in importlib.metadata.distributions(name=name)), "missing"))
"""


def comparable_python(name: str) -> str:
    """Return the path of a Python that has the same version and libraries as this one. A type for argparse."""
    path = shutil.which(name)
    if path is None:
        raise argparse.ArgumentTypeError(f"{name!r} is not a program: {_ADVICE}")
    pairs = zip(_versions(path), _versions(sys.executable), strict=True)
    if differences := [f"{theirs} (here: {ours})" for theirs, ours in pairs if theirs != ours]:
        raise argparse.ArgumentTypeError(f"{name} has {', '.join(differences)}: install the same versions in both")
    return os.path.abspath(path)  # without resolving links, which would leave a virtual environment


def _versions(python: str) -> list[str]:
    result = subprocess.run([python, "-c", _PRINT_VERSIONS], capture_output=True, text=True, check=False)
    versions = result.stdout.splitlines()
    if result.returncode or len(versions) != 1 + len(LIBRARIES):
        raise argparse.ArgumentTypeError(f"{python} does not run as Python: {_ADVICE}")
    return versions
