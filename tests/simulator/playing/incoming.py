"""Makes the requests ``enqueue`` of a story, and records their rows. ``laws/arrival.py`` checks those."""

import contextvars
import dataclasses
import math

from quorate.app.tasks.intake.enqueuing import Enqueuer
from quorate.errors import Indeterminate, QuorateError
from simulator.stories.library import with_options

FORMS = ("new", "old", "garbled")
"""How a row is written: as usual, under the name that Quorate 0.6.0 gives it, or with a value that is cut off."""

_unnamed_rows = contextvars.ContextVar("unnamed_rows")


@dataclasses.dataclass(eq=False)
class EnqueuedRow:
    """One task that a story has enqueued. ``label`` is its input. A ``receiver`` like ``T/`` stands for a new id."""

    receiver: str
    label: str
    at: float
    wall_time: float
    options: dict
    form: str
    name: str = ""
    """The row's name within the folder of its task."""
    acknowledged_at: float = math.inf
    is_refused: bool = False
    """Whether the caller was told that the row is not stored."""

    @property
    def task(self):
        return self.receiver.partition("/")[0]

    @property
    def priority(self):
        return self.options.get("priority", 0)

    @property
    def lane(self):
        """The rows of one lane are relayed in the order in which they were written."""
        return (self.task,) if self.form == "old" else (self.task, self.priority, self.options.get("group", ""))

    def __str__(self):
        return f"{self.label!r} for {self.receiver}"


def install():
    """Let this process give each row the form that its story asks for, and record its name."""
    store, formed_rows = Enqueuer.astore, {}

    async def store_in_form(enqueuer, rows, timeout):
        for row in rows:
            if row not in formed_rows:  # an attempt may write a row again
                formed_rows[row] = _give_form(_unnamed_rows.get().pop(0), *row)
        await store(enqueuer, [formed_rows[row] for row in rows], timeout)

    Enqueuer.astore = store_in_form


def _give_form(row, name, value):
    folder, task, *rest = name.decode().split("/")
    row.name = rest[-1] if row.form == "old" else "/".join(rest)
    return f"{folder}/{task}/{row.name}".encode(), value[:-1] if row.form == "garbled" else value


async def enqueue(stage, names, request, run, count, form, options):
    """Enqueue the task ``run``, such as ``T/e1``. With ``count``, enqueue that many under new ids instead."""
    task, id = run.split("/", 1)
    options = {option: value for option, value in options.items() if value is not None}
    rows = []
    _unnamed_rows.set(unnamed_rows := [])

    def make_input(receiver, label):
        row = EnqueuedRow(receiver, label, stage.world.now, request.process.wall_time(), options, form)
        for collection in (rows, unnamed_rows, stage.enqueued_rows):
            collection.append(row)
        return names["Order"](token=label)

    handle, _ = with_options(names[task], id if count is None else None, options)
    try:
        if count is None:
            await handle.aenqueue(make_input(run, request.token))
        else:
            labels = (f"[{request.token[1:-1]}.{number}]" for number in range(count))
            await handle.aenqueue_many((make_input(f"{task}/", label),) for label in labels)
    except QuorateError as error:
        _acknowledge(stage, rows[: error.stored])
        for row in rows[error.stored :]:
            row.is_refused = not isinstance(error, Indeterminate)
        raise
    _acknowledge(stage, rows)


def _acknowledge(stage, rows):
    for row in rows:
        row.acknowledged_at = stage.world.now
