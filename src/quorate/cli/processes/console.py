"""The web console as a child process, for the ``--console`` option."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator

from quorate._process.system import ChildGuard
from quorate.engine.python import python_module
from quorate.errors import ConfigError

__all__ = ["console_process"]


@contextlib.contextmanager
def console_process(url: str) -> Iterator[str]:
    """Run a read-only console in a child process, and yield its link."""
    command = [*python_module("quorate"), "console", "--json", f"--parent={os.getpid()}"]
    environment = {**os.environ, "QUORATE_URL": url}
    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        guard = ChildGuard(process.pid)
        try:
            assert process.stdout is not None, "it is a pipe"
            line = process.stdout.readline()
            if not line:
                raise ConfigError("the console did not start: correct the error above, or omit --console")
            yield json.loads(line)["url"]
        finally:
            process.kill()  # it has nothing to save
            guard.release()
