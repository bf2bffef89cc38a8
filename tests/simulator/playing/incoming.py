"""Makes the requests ``enqueue`` of a story, and records their rows. ``laws/arrival.py`` checks those."""

import dataclasses
import math

from quorate.errors import Indeterminate, QuorateError
from simulator.stories.library import with_options


@dataclasses.dataclass(eq=False)
class EnqueuedRow:
    """One task that a story has enqueued. ``label`` is its input. A ``receiver`` like ``T/`` stands for a new id."""

    receiver: str
    label: str
    at: float
    wall_time: float
    options: dict
    acknowledged_at: float = math.inf
    refusal: QuorateError | None = None
    """The error that has told the caller that the row is not stored."""

    def __str__(self):
        return f"{self.label!r} for {self.receiver}"


async def enqueue(stage, names, request, run, count, options):
    """Enqueue the task ``run``, such as ``T/e1``. With ``count``, enqueue that many under new ids instead."""
    task, id = run.split("/", 1)
    options = {option: value for option, value in options.items() if value is not None}
    rows = []

    def make_input(receiver, label):
        rows.append(row := EnqueuedRow(receiver, label, stage.world.now, request.process.wall_time(), options))
        stage.enqueued_rows.append(row)
        return names["Order"](token=label)

    handle, _ = with_options(names[task], id if count is None else None, options)
    try:
        if count is None:
            await handle.aenqueue(make_input(run, request.token))
        else:
            labels = (f"[{request.token[1:-1]}.{number}]" for number in range(count))
            await handle.aenqueue_many((make_input(f"{task}/", label),) for label in labels)
    except QuorateError as error:
        _acknowledge(stage, rows[: error.stored or 0])
        for row in rows[error.stored or 0 :]:
            row.refusal = None if isinstance(error, Indeterminate) else error
        raise
    _acknowledge(stage, rows)


def _acknowledge(stage, rows):
    for row in rows:
        row.acknowledged_at = stage.world.now
