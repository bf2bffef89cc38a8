"""Logging and metrics in code that is replayed."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
from collections.abc import Callable

from quorate.app.model.context import current
from quorate.app.workflows.replay.program import StepContext
from quorate.app.workflows.replay.replay import Replay, RunContext
from quorate.values.fidelity import SCALARS

__all__ = ["is_replaying", "logger"]


def is_replaying() -> bool:
    """Return whether ``run()`` is repeating code that it has run before. Outside of ``run()``, return False.

    The result is also True while the worker cancels ``run()`` only to remove a waiting run from memory. Use this
    function to avoid counting a metric twice. Never use it to decide whether or how to call a step.
    """
    context = current.get()
    if not isinstance(context, RunContext):
        return False
    replay: Replay | None = context.replay  # None once the run is unloaded
    return replay is None or replay.is_replaying


def logger(name: str | None = None) -> logging.Logger:
    """Return the logger called ``name``, with a filter added that drops what ``run()`` logs during a replay.

    In ``run()`` and in steps, a message begins with the workflow's name and the run's id. Each record also has them as
    the attributes ``workflow`` and ``run_id``, which are empty outside of runs.
    """
    log = logging.getLogger(name)
    log.addFilter(_filter_record)
    return log


def _postpone(record: logging.LogRecord) -> Callable[[], object]:
    """Return a function that logs the record later, with its arguments and context as they are now."""
    if not (isinstance(record.args, tuple) and SCALARS.issuperset(map(type, record.args))):
        with contextlib.suppress(Exception):  # the handler reports a message that cannot be formatted
            record.msg, record.args = record.getMessage(), ()
    return functools.partial(contextvars.copy_context().run, logging.getLogger(record.name).handle, record)


def _filter_record(record: logging.LogRecord) -> bool:
    """Drop a log record during a replay. Otherwise add the workflow's name and the run's id to it.

    If ``run()`` has continued with a step's outcome that is not committed yet, postpone the record until the commit.
    """
    if is_replaying():
        return False
    context, workflow, id = current.get(), "", ""
    if isinstance(context, RunContext) and context.replay.held is not None:
        context.replay.held.append(_postpone(record))
        return False
    if isinstance(context, RunContext):
        workflow, id = context.replay.program.name, context.replay.id
    elif isinstance(context, StepContext):
        workflow, id = context.program.name, context.run_id
    vars(record).setdefault("workflow", workflow)
    vars(record).setdefault("run_id", id)
    if id and isinstance(record.msg, str):
        prefix = f"{workflow} {id!r}: "
        record.msg = (prefix.replace("%", "%%") if record.args else prefix) + record.msg
    return True
