"""A workflow in several builds. BUILD selects the code, and is also the version. Effects are appended to a file."""

import os
import time
from pathlib import Path

import quorate.app as q

BUILD = os.environ.get("BUILD", "first")

app = q.App(os.environ.get("APP_NAME", "shop"), version=BUILD)


def note(effect: str) -> None:
    with Path("effects").open("a") as file:
        file.write(f"{effect}\n")


@app.lifespan
def open_resources():
    note("lifespan")
    yield {"limit": 100}


@app.sharded(slots=2)
class Stock(q.Component[str]):
    @q.call(idempotent=True)
    async def reserve(self) -> None:
        await self.state.put(1)
        note(f"reserve {self.key}")


class Checkout(q.Workflow[int, str]):
    limit: int
    approved = q.Signal(bool)
    paid = q.Signal(bool)

    async def run(self, cents: int) -> str:
        await Stock.at(self.id).reserve()
        await self.approved.wait()
        if BUILD == "unpatched" or (BUILD == "patched" and self.patched("screening")):
            await self.screen()
        self.misbehave(cents)
        await self.charge(cents)
        await self.paid.wait()
        return "done"

    def misbehave(self, cents: int) -> None:
        if BUILD == "noisy":
            print("printed")
            q.logger("shop").error("logged")
        elif BUILD == "raises":
            raise ValueError("\x1b[2J\x9b[red]\n")
        elif BUILD == "resource" and cents > self.limit:
            raise ValueError(cents)
        elif BUILD == "blocks":
            time.sleep(3600)
        elif BUILD == "exits":
            os._exit(7)
        elif BUILD == "loops":
            while True: pass  # noqa: E701  # fmt: skip

    @q.step
    async def screen(self) -> None:
        note(f"screen {self.id}")

    @q.step
    async def charge(self, cents: int) -> None:
        note(f"charge {self.id}")


if BUILD != "removed":
    app.workflow(slots=4)(Checkout)
