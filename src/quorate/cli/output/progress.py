"""Says on standard error how far slow work has come: with a bar on a terminal, and otherwise with lines for a log."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final, Protocol

import click

from quorate.cli.output.tables import console

__all__ = ["Show", "show_progress"]

LOG_SECONDS: Final = 5.0
"""How often progress is shown if standard error is not a terminal."""


class Show(Protocol):
    """Reports progress. Each ``step`` has its own bar."""

    def __call__(self, text: str, done: int = 0, total: int | None = None, step: str = "") -> None: ...


def show_progress() -> AbstractContextManager[Show]:
    """Show progress during a ``with`` block. A terminal keeps no trace of it."""
    return _show_bars() if sys.stderr is not None and sys.stderr.isatty() else _show_lines()


@contextmanager
def _show_bars() -> Iterator[Show]:
    from rich.progress import BarColumn, Progress, TaskID, TextColumn, TimeRemainingColumn

    columns = TextColumn("{task.description}", markup=False), BarColumn(), TimeRemainingColumn()
    tasks: dict[str, TaskID] = {}

    def show(text: str, done: int = 0, total: int | None = None, step: str = "") -> None:
        if step not in tasks:
            tasks[step] = bars.add_task(text, total=total)
        bars.update(tasks[step], description=text, completed=done)

    with Progress(*columns, console=console(stderr=True), transient=True, redirect_stdout=False) as bars:
        yield show


@contextmanager
def _show_lines() -> Iterator[Show]:
    shown_at = time.monotonic()

    def show(text: str, done: int = 0, total: int | None = None, step: str = "") -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= LOG_SECONDS:
            shown_at = time.monotonic()
            click.echo(text, err=True)

    yield show
