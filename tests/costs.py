"""Measure each test, and print the costliest files, if CI_COSTS names a file for the results.

A line of that file has the processor seconds, the wall seconds and the id of a test. A child process counts when it
ends, so a server that several tests share counts for the last of them.
"""

from __future__ import annotations

import collections
import os
from collections.abc import Generator
from pathlib import Path

import pytest

FILES_SHOWN = 8
_BEGAN = pytest.StashKey[os.times_result]()


def pytest_configure(config: pytest.Config) -> None:
    # Child processes do not inherit the variable. The workers of pytest-xdist send their reports to this process.
    if path := os.environ.pop("CI_COSTS", ""):
        config.pluginmanager.register(CostReport(Path(path)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_BEGAN] = os.times()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    *processor, wall = (now - began for now, began in zip(os.times(), item.stash[_BEGAN], strict=True))
    report.cost = sum(processor), wall
    return report


class CostReport:
    """The plugin that stores the cost of each test, and adds the costs up by file."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        self.processor: collections.Counter[str] = collections.Counter()
        self.wall: collections.Counter[str] = collections.Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            processor, wall = report.cost
            self.processor[report.fspath] += processor
            self.wall[report.fspath] += wall
            with self.path.open("a", encoding="utf-8") as results:
                print(f"{processor:.2f} {wall:.2f} {report.nodeid}", file=results)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for file, processor in self.processor.most_common(FILES_SHOWN):
            terminalreporter.write_line(f"gate: {self.wall[file]:13.0f} s, processor {processor:4.0f} s  {file}")
