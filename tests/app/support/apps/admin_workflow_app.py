"""A workflow whose input says what it does, for the commands and pages that show runs."""

import asyncio

import quorate.app as q

app = q.App("trips")
broken: set[str] = set()
undone: list[str] = []


@app.error
class SoldOut(Exception):
    pass


@app.workflow(slots=4)
class Trip(q.Workflow[list[str], list[str]]):
    confirmed = q.Signal(dict[str, int])

    async def run(self, plan: list[str]) -> list[str]:
        self.on_failure(self.refund)
        for word in plan:
            if word == "wait":
                await self.book(str(await self.confirmed.wait(timeout=3600)))
            elif word == "pair":
                await asyncio.gather(self.book("flight"), self.book("flaky"), self.sleep(0.05))
            elif word in broken:
                raise ValueError(word)
            else:
                await self.book(word)
        return plan

    @q.step(retry=q.Retry(attempts=None, pause=0.01, pause_max=3600))
    async def book(self, word: str) -> str:
        if word.startswith("sold out"):
            raise SoldOut(word)
        if word == "down" or (word == "flaky" and q.step_id() not in broken):
            broken.add(q.step_id())
            raise OSError("no connection")
        return word

    @q.step
    async def refund(self) -> None:
        undone.append(self.id)
