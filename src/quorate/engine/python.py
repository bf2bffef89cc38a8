"""Starts a module of Quorate in another process of the same Python."""

from __future__ import annotations

import os
import sys

__all__ = ["find_python", "python_module"]


def find_python() -> str:
    """Return the interpreter of this environment. Under a host such as uWSGI, ``sys.executable`` is the host."""
    if os.path.basename(sys.executable or "").lower().startswith("python") or getattr(sys, "frozen", False):
        return sys.executable
    paths = [os.path.join(sys.exec_prefix, "bin", name) for name in (f"python3.{sys.version_info.minor}", "python3")]
    return next((path for path in paths if os.access(path, os.X_OK)), sys.executable)


def python_module(name: str) -> list[str]:
    """Return the command that runs a module as ``python -m`` does, but without the current directory on ``sys.path``.

    A project may have a file such as ``queue.py`` there, which would hide the module of the standard library.
    """
    return [find_python(), "-P", "-m", name]
