"""Reports that a step of a run has failed for good, or that a run is stuck: to the log, and to Sentry."""

from __future__ import annotations

import logging

from quorate.app.stats.sentry import ensuring_sentry_event
from quorate.app.values.exceptions import log_traceback

__all__ = ["log_run_error"]


def log_run_error(workflow: str, id: str, text: str, error: BaseException | None) -> None:
    """Log an error of a run, with the traceback of ``error``. ``text`` follows the run's name.

    Unlike a warning, such a record keeps its traceback in a flood of failures.
    """
    template = f"{workflow} %r %s"  # trackers group the records without a traceback by this text
    extra = {"workflow": workflow, "run_id": id}
    with ensuring_sentry_event(error, template, (id, text), extra):
        log_traceback(logging.ERROR, error, template, id, text, extra=extra)
