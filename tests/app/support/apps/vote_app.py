"""A workflow that counts signals."""

import quorate.app as q

app = q.App("votes")


@app.workflow(slots=4)
class Vote(q.Workflow[int, list[str]]):
    yes = q.Signal(str)
    no = q.Signal(str)

    async def run(self, count: int) -> list[str]:
        return [await self.count(await signal.wait()) for signal in [self.yes] * count + [self.no]]

    @q.step
    async def count(self, name: str) -> str:
        return name.upper()
