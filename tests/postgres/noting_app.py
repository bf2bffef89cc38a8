"""An app whose task reports its argument. It also runs in the Python of an earlier release.

As a program, it enqueues a task for each line of its input, and repeats that line when the task is stored.
"""

import functools
import sys

import quorate.app as q


def make_app(report):
    app = q.App("noting")
    app.queue("default", concurrency=1)

    @app.task
    async def note(text: str) -> str:
        report(text)
        return text

    return app, note


app, note = make_app(functools.partial(print, flush=True))

if __name__ == "__main__":
    for line in sys.stdin:
        note.at(line.strip()).enqueue(line.strip())
        print(line.strip(), flush=True)
