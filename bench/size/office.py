"""The app of `python -m bench size --queues`. Each task notes its beginning in a file of the worker's directory."""

from __future__ import annotations

import os
import time

import quorate.app as q

BEGUN = "begun.txt"

app = q.App("shop", version=os.environ.get("SHOP_VERSION", "1"))
single = app.queue("single", concurrency=1)
bulk = app.queue("bulk")


def work(name: str, seconds: float = 0.0) -> None:
    with open(BEGUN, "a") as file:
        file.write(f"{name} {time.time()}\n")
    time.sleep(seconds)


render = app.task(name="render", queue=single)(work)
mail = app.task(name="mail", queue=bulk)(work)
ping = app.task(name="ping", queue=bulk)(work)
upload = app.task(name="upload", queue=bulk, limit=app.limit("provider", rate=q.Rate(1, per=60)))(work)


@app.task(queue=bulk)
async def report() -> str:
    return "x" * 400
