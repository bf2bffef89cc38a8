"""Tasks with one attempt that enqueue another task with a short timeout, in a thread and in a child process."""

import time
from pathlib import Path

import quorate.app as q
from quorate import NoQuorum

app = q.App("impatient")
once = app.queue("once", retry=q.Retry(attempts=1))


@app.task(queue=once)
def follow_up() -> None: ...


def chain(folder: str) -> str:
    """Enqueue when the file `go` appears. The files `began` and `tried` show the progress."""
    Path(folder, "began").touch()
    while not Path(folder, "go").exists():
        time.sleep(0.01)
    try:
        return follow_up.at(timeout=0.5).enqueue()
    finally:
        Path(folder, "tried").touch()


@app.task(queue=once)
def in_thread(folder: str) -> str:
    return chain(folder)


@app.task(queue=once, process=True)
def in_child(folder: str) -> str:
    return chain(folder)


@app.task(queue=once, process=True)
def pretend_outage() -> None:
    raise NoQuorum("raised by the task itself")
