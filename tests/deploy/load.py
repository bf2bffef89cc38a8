"""Runs load_program.py in a container, and asks it for audits."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from deploy.box import HERE, PATIENCE, Box
from quorate._process.system import wait_readable


class Load:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.report: dict[str, Any] = {}
        self.is_cluster_lost = False
        """Set by a scene that ends the cluster. A later load then checks what this one has acknowledged."""
        self._process = process

    @property
    def acknowledged(self) -> dict[str, int]:
        """What was acknowledged until the last audit."""
        return self.report["acknowledged"]

    def audit(self) -> None:
        """Check that the load makes progress, and has lost neither a write nor a lock."""
        with suppress(BrokenPipeError):  # then its last line says why
            os.write(self._process.stdin.fileno(), b"\n")
        assert wait_readable([self._process.stdout.fileno()], PATIENCE), "the load makes no progress"
        self.report = json.loads(self._process.stdout.readline() or '{"problem": "the load has crashed"}')
        assert "problem" not in self.report, self.report["problem"]


@contextmanager
def under_load(box: Box, python: str, since: dict[str, int] | None = None) -> Iterator[Load]:
    """Run a block between two audits. ``python`` is a command, and ``since`` what an earlier load has acknowledged."""
    arguments = shlex.join(["-c", (HERE / "load_program.py").read_text(), json.dumps(since or {})])
    process = box.spawn(f"{python} {arguments}", stdout=subprocess.PIPE)
    with process.stdin, process.stdout:
        load = Load(process)
        load.audit()
        yield load
        if not load.is_cluster_lost:
            load.audit()
    process.wait(PATIENCE)
    print(
        f"  {load.acknowledged['writes']} writes and {load.acknowledged['turns']} locks checked; "
        f"longest pause {load.report['longest_pause']:.1f} s; failed calls: {load.report['errors'] or 'none'}",
        flush=True,
    )
