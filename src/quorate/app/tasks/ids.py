"""Generates the ids of tasks. Code that Quorate may repeat gets the same ids again, and so starts no task twice."""

from __future__ import annotations

import threading
from typing import Any, Final

from quorate._process.forks import after_fork
from quorate.app.core._core import Step, StepContext, new_message_id
from quorate.app.core.records.call_id import fingerprint
from quorate.app.model.context import Context, current
from quorate.app.runtime.incoming import Incoming
from quorate.app.runtime.standalone import JobContext
from quorate.app.values.codec import Codec
from quorate.app.values.shapes import has_default
from quorate.app.workflows.journal.records import compute_step_id
from quorate.app.workflows.replay.replay import RunContext
from quorate.values import models

__all__ = ["depends_on_input", "is_id_random", "new_id"]

_counting: Final = threading.Lock()
"""Guards the counts of starts, which the threads of one attempt share."""
_inherited_contexts: Final[list[Context | None]] = []
"""In a fork, the context of the code that has forked."""
after_fork(lambda: _inherited_contexts.append(current.get()))


def depends_on_input(context: Context | None) -> bool:
    """Return whether the code may start its tasks in another order when it is repeated."""
    return isinstance(context, (StepContext, JobContext))


def is_id_random(context: Context | None) -> bool:
    """Return whether :func:`new_id` draws a random id, because Quorate does not repeat the code."""
    if context is None or context in _inherited_contexts:  # all forks of an attempt would derive the same ids
        return True
    is_idempotent = isinstance(context, Incoming) and context.call_id is not None
    return not (is_idempotent or isinstance(context, (RunContext, StepContext, JobContext)))


def new_id(context: Context | None, task: str, codec: Codec, input: Any) -> str:
    """Return the id for a run of ``task``. ``input`` is None if the code asks for the id before it has arguments."""
    if is_id_random(context):
        return new_message_id()
    if isinstance(context, RunContext):
        replay = context.replay
        return fingerprint(replay._record.incarnation, replay._number(Step("call", f"{task}.at", "", None)).key)
    if isinstance(context, (StepContext, JobContext)):
        # Leave default values out of the digest. The next attempt may run newer code that has added a parameter or a
        # field with a default, and must still get the same id.
        digest = b"" if input is None else codec.digest(input, models.is_generated, has_default)
        with _counting:
            context.starts = context.starts or {}
            counts = context.starts.setdefault(task, {})
            number = counts[digest] = counts.get(digest, -1) + 1
        scope = context.run_id if isinstance(context, JobContext) else compute_step_id(*context.step)
        return fingerprint(scope, task, digest, number)
    assert isinstance(context, Incoming), "no other code is repeated"
    return context.derive_id(f"{task}.at")
