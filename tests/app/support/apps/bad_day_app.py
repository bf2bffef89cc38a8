"""The tasks of support/bad_day.py. As a script, it enqueues the calls on its standard input.

In a Django project, this file is the module shop.day. Files in the folder BAD_DAY decide what the tasks do.
"""

import json
import os
import sys
import time
from pathlib import Path

if __name__.startswith("shop."):
    from django.tasks import task
else:
    import quorate.app as q

    app = q.App("shop")
    task = app.task(queue=app.queue("default", concurrency=6, retry=q.Retry(attempts=1)))


def _has_file(name):
    return Path(os.environ["BAD_DAY"], name).exists()


def _note_done(name, number):
    with Path(os.environ["BAD_DAY"], "done").open("a", encoding="utf-8") as file:
        file.write(f"{name} {number}\n")


@task
def invoice(order: int, paper: str = "A4") -> None:
    if paper == "remote" and not _has_file("mended"):
        raise ConnectionError(f"the printer has refused order {order}")
    if paper == "B9":
        raise KeyError(paper)
    _note_done("invoice", order)


@task
def export(month: int) -> None:
    while not _has_file("released"):
        time.sleep(0.05)
    _note_done("export", month)


@task
def newsletter(customer: int, campaign: str) -> None:
    _note_done("newsletter", customer)


def enqueue_input():
    for name, *arguments in json.load(sys.stdin):
        globals()[name].enqueue(*arguments)


if __name__ == "__main__":
    enqueue_input()
