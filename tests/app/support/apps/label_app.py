"""An app for ``quorate app run label_app:app``: a component that needs a label, and one whose activation may hang."""

from __future__ import annotations

import asyncio
import os

import quorate.app as q
from quorate.app.runtime import mailbox

if "WIDE_MARGIN" in os.environ:  # refuse a call so early that the answer reaches its caller on a slow machine too
    mailbox.MARGIN_SECONDS, mailbox.MARGIN_SHARE = 3.0, 0.6

app = q.App("studio")


class Place(q.Component[str]):
    @q.read
    async def where(self) -> tuple[str, str]:
        """Return the name of the worker, and the package of its event loop."""
        return app.running.name, type(asyncio.get_running_loop()).__module__.partition(".")[0]


@app.sharded(slots=16, where=["gpu"])
class Model(Place):
    """Only workers with this label own its slots."""


@app.sharded(slots=16)
class Page(Place):
    async def on_activate(self) -> None:
        self.visits = await self.state.get(int, default=0)
        if self.key.startswith("stuck"):
            await asyncio.get_running_loop().create_future()  # is never done

    @q.call
    async def visit(self) -> int:
        self.visits += 1
        await self.state.put(self.visits)
        return self.visits
