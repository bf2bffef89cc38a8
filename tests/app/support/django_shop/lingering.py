"""Tasks of each kind that run until something ends them. They report through files, as a child process can too."""

import asyncio
import contextlib
import time
from pathlib import Path

from django.tasks import signals, task

import quorate.app as q


def note(name, event):
    with Path(f"{name}.events").open("a", encoding="utf-8") as file:
        print(event, file=file)


def events_of(name):
    path = Path(f"{name}.events")
    return path.read_text("utf-8").split() if path.exists() else []


def note_finish(task_result, **_):
    note(task_result.id, task_result.status)


signals.task_finished.connect(note_finish)


async def wait_async(name: str) -> None:
    try:
        note(name, "began")
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.01)  # a second cancel would interrupt this
        note(name, "left")


def wait_plain(name: str) -> None:
    with contextlib.suppress(q.Interrupted):
        note(name, "began")
        while "released" not in events_of(name):
            time.sleep(0.005)
    note(name, "left")


django_async, django_plain = task(wait_async), task(wait_plain)
app = q.App("lingering")
OPTIONS = {"queue": app.queue("one", concurrency=1), "retry": q.Retry(attempts=1)}
own_async, own_plain = app.task(wait_async, **OPTIONS), app.task(wait_plain, **OPTIONS)


@app.task(process=True, grace=60, **OPTIONS)
def own_child(name: str) -> None:
    wait_plain(name)
