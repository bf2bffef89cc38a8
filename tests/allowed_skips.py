"""The skips that .ci/run accepts. Any other skip fails its stage, because a skipped test checks nothing.

.ci/run names its stage in CI_CURRENT_STAGE. Without that variable, tests may skip for whatever a machine lacks.
"""

from __future__ import annotations

import fnmatch
import os
import re
from typing import NamedTuple

import pytest

DEFAULT = ("test", "costly", "py315t", "portable")
"""The stages that run tests of all folders on a release build, mostly with nothing but the extra ``test``."""
SANITIZED = ("sanitize", "sanitize_all")
RING = (*DEFAULT, *SANITIZED, "coverage", "slow")
"""The stages that run tests/ring."""
ANY = ()


class Allowed(NamedTuple):
    reason: str
    """A regular expression for the start of the text with which the test is skipped."""
    stages: tuple[str, ...]
    why: str
    tests: str = "*"


# fmt: off
ALLOWED = [
    # Another stage runs these tests.
    Allowed(r"\S+ is not prepared", DEFAULT, "`backends` runs them", "tests/backends/*"),
    Allowed("PostgreSQL is not prepared", DEFAULT, "`backends` runs them", "tests/app/admin/test_moves.py::*"),
    Allowed("QUORATE_DIST names no folder", DEFAULT, "`package` runs them"),
    Allowed("could not import '(Cython|ruff|nox)'", DEFAULT, "`package` runs them", "tests/package/*"),
    Allowed("could not import 'uvloop'", DEFAULT, "`apps` runs it; the default tests stay on asyncio"),
    Allowed("psycopg2 needs libpq", ("py315t",), "`backends` runs them; its wheels are missing there"),
    Allowed("not in release builds", (*DEFAULT, "slow"), "`sanitize` runs them"),
    Allowed("a release build cannot put bugs back", (*DEFAULT, "slow"), "`debug` runs them"),
    Allowed("the sanitizer has an allocator of its own", SANITIZED, "`test` runs them"),
    Allowed("could not import '_testcapi'", ("py315t",), "`test` runs them; some builds of Python lack it"),
    Allowed("this system does not .* the end of a process", ("portable",), "`test` runs them"),
    Allowed("this system does not tell processes apart", ("portable",), "`test` runs them"),
    Allowed("other builds (have no such timers|do not name threads)", ("portable",), "`test` runs them"),
    Allowed("could not import 'pyuwsgi'", ("py315t",), "`costly` runs them; its wheels are missing there"),
    Allowed("there is no GIL", ("py315t",), "`test` runs them"),
    Allowed("this Python always has a GIL", DEFAULT, "`py315t` runs it"),
    # No stage runs these tests.
    Allowed("root writes everywhere", DEFAULT, "`nox -s unprivileged` runs it"),
    Allowed("zookeeper-3.9 is not prepared", ("slow",), "tests/nightly/backends runs them"),
    Allowed("no package has this version", ("slow",), "tests/nightly/backends runs it if QUORATE_ETCD is set"),
    Allowed("could not import 'pylibmc'", RING, "it needs libmemcached; ketama is also compared with uhashring"),
    Allowed("could not import 'numpy'", RING, "it is large, and other tests pass the same kinds of buffers"),
    # These depend on the kernel or on the limits of a container, which .ci/run cannot install.
    Allowed("this (system|machine) has no IPv6", ANY, "Docker turns IPv6 off by default"),
    Allowed("this system cannot exchange two names", ANY, "some file systems lack RENAME_EXCHANGE"),
    Allowed("this kernel lets only privileged users filter", ANY, "a container may lack CAP_NET_ADMIN"),
    Allowed("this process may (not )?open", ANY, "the host limits the number of descriptors"),
    Allowed("ThreadSanitizer does not work here", ("slow",), "a container may not turn address randomization off"),
    Allowed("cannot delay packets", ("slow",), "a container may lack user namespaces or /dev/net/tun"),
    Allowed("cannot create a network namespace", ("slow",), "a container may lack user namespaces"),
]
# fmt: on


def is_allowed(stage: str, test: str, reason: str) -> bool:
    return any(
        re.match(allowed.reason, reason)
        and stage in (allowed.stages or [stage])
        and fnmatch.fnmatch(test, allowed.tests)
        for allowed in ALLOWED
    )


def pytest_configure(config: pytest.Config) -> None:
    # Child processes do not inherit the variable. The workers of pytest-xdist send their reports to this process.
    if stage := os.environ.pop("CI_CURRENT_STAGE", ""):
        config.pluginmanager.register(SkipCheck(stage))


class SkipCheck:
    """The plugin that fails a run in which a test or a whole file was skipped without permission."""

    def __init__(self, stage: str) -> None:
        self.stage = stage
        self.refused: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.skipped and not hasattr(report, "wasxfail"):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not is_allowed(self.stage, report.nodeid, reason):
                self.refused[report.nodeid] = reason

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.refused:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.refused:
            terminalreporter.section(f"skips that the stage {self.stage} does not allow", red=True)
            for test, reason in sorted(self.refused.items()):
                terminalreporter.write_line(f"{test}: {reason}")
            terminalreporter.write_line("Install what these tests need, or add the reason to tests/allowed_skips.py.")
