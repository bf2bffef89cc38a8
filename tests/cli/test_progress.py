"""Progress is a bar on a terminal, and plain lines elsewhere."""

import contextlib
import os
import pty
import subprocess
import sys

PROGRAM = """
from quorate.cli.output import progress
progress.LOG_SECONDS = 0
with progress.show_progress() as show:
    show("[b]canceled 1 of 2", 1, 2)
    print("result")
"""


def run(stderr):
    command, environ = [sys.executable, "-c", PROGRAM], {**os.environ, "TERM": "xterm", "COLUMNS": "80"}
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=stderr, env=environ, text=True, check=True)
    assert done.stdout == "result\n"
    return done.stderr


def test_log_gets_plain_lines():
    assert run(subprocess.PIPE) == "[b]canceled 1 of 2\n"


def test_terminal_gets_a_bar():
    screen, terminal = pty.openpty()
    shown = b""
    with open(screen, "rb", buffering=0) as reader:
        with open(terminal, "wb") as writer:
            run(writer)
        with contextlib.suppress(OSError):  # the end of a terminal's output
            while chunk := reader.read(4096):
                shown += chunk
    assert "[b]canceled 1 of 2" in shown.decode()
    assert "━" in shown.decode()
