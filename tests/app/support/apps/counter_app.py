"""An app for tests that start it with `quorate app run`, and call it from web servers."""

import asyncio
import logging
import os
import sys
import threading

import quorate.app as q

app = q.App("service")
log = logging.getLogger("service")


@app.lifespan
async def resources():
    if "NO_DATABASE" in os.environ:
        raise OSError("no database")
    log.info("opened")
    while os.path.exists("hold"):
        await asyncio.sleep(0.01)
    yield {"step": 1}
    log.info("closed")


@app.sharded(slots=4)
class Counter(q.Component[str]):
    step: int

    @q.call(idempotent=True)
    def add(self) -> int:
        q.wait(self.state.put(total := q.wait(self.state.get(int, default=0)) + self.step))
        return total

    @q.call
    async def exit(self) -> None:
        async def exit():
            sys.exit(3)

        await asyncio.create_task(exit())

    @q.cast
    async def block(self) -> None:
        threading.Event().wait()
