"""Say how a worker of pytest-xdist died. By itself, xdist only reports that it was "not properly terminated".

Python writes a fatal error to the standard error, which pytest has replaced with a file that has no name. On Linux,
this process opens those files while the worker lives, so that it can still read them afterwards.
"""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest

SHOWN_BYTES = 20_000
_captures = {}


@pytest.hookimpl(optionalhook=True)  # without pytest-xdist there are no such hooks
def pytest_testnodeready(node):
    _captures[node] = []
    for link in Path(f"/proc/{node.gateway._io.popen.pid}/fd").glob("*"):
        with contextlib.suppress(OSError):
            if link.is_file() and link.stat().st_nlink == 0:
                _captures[node].append(os.open(link, os.O_RDONLY))


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node, error):
    captures = _captures.pop(node, [])
    if error:
        report = node.config.get_terminal_writer().line
        with contextlib.suppress(subprocess.TimeoutExpired):
            report(f"\n[{node.gateway.id}] has the exit code {node.gateway._io.popen.wait(10)}")
        for capture in {os.fstat(one).st_ino: one for one in captures}.values():  # a file may be open twice
            start = max(os.fstat(capture).st_size - SHOWN_BYTES, 0)
            report(os.pread(capture, SHOWN_BYTES, start).decode(errors="replace"))
    for capture in captures:
        os.close(capture)
