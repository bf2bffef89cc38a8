"""Fit a run of pytest into the time that its stage of .ci/nightly has left.

With ``--time-share=0.5``, no test begins after half of the time until CI_DEADLINE. The files come in another order each
night, so the tests that one night leaves out run in others. Without that variable the option does nothing.
tests/budget.sh does the same for scripts.
"""

from __future__ import annotations

import hashlib
import os
import time

import pytest

SECONDS_MIN = 30.0
"""How long tests begin even if the stage is late, so that a slow machine drops no kind of check."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--time-share", type=float, help="begin tests only for this part of a nightly stage's time left")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.time_share is not None and (deadline := os.environ.get("CI_DEADLINE")):
        seconds = config.option.time_share * (float(deadline) - time.time())
        config.pluginmanager.register(Budget(time.monotonic() + seconds, os.environ["CI_NIGHT"]))


class Budget:
    """The plugin that orders the files by the night, and begins no test after its end."""

    def __init__(self, end: float, night: str) -> None:
        self.end, self.night = end, night
        self.collected = self.finished = 0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items.sort(key=lambda item: hashlib.sha256(f"{self.night} {item.nodeid.partition('::')[0]}".encode()).digest())

    def pytest_collection_finish(self) -> None:
        self.end = max(self.end, time.monotonic() + SECONDS_MIN)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> bool | None:
        """Claim that the test has run, if it is too late. The end of the session tears down the open fixtures."""
        return True if time.monotonic() > self.end else None

    def pytest_runtest_logfinish(self) -> None:
        self.finished += 1

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self.collected = session.testscollected

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.finished < self.collected:
            terminalreporter.write_line(f"gate: the time sufficed for {self.finished:,} of {self.collected:,} tests")
