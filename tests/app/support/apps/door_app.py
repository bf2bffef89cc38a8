"""The app whose state is in the files ``format-N.jsonl``. Its journals replay only by the rules of their format."""

import asyncio
import contextlib

import quorate.app as q

CENTURY = 100 * 365 * 86_400

app = q.App("old")
steps: list[str] = []
gates: dict[str, asyncio.Event] = {}
"""The steps and messages with these names wait."""


async def pass_gate(name):
    if name in gates:
        await gates[name].wait()


class Base(q.Workflow[int, str]):
    go = q.Signal(None)

    @q.step(retry=q.Retry(attempts=1))
    async def do(self, name: str) -> str:
        steps.append(f"{self.id}: {name}")
        await pass_gate(name)
        if name == "fail" and "fail" in gates:
            raise ValueError("it fails")
        return name


@app.workflow(slots=4, retention=CENTURY, failed_retention=CENTURY)
class Plain(Base):
    async def run(self, input: int) -> str:
        await self.do("first")
        if self.id == "sleeping":
            await self.sleep(5)
        elif self.id == "waiting":
            await self.go.wait()
        elif self.id == "parent":
            await Plain.at("waiting").result()
        return await self.do({"running": "hang", "failed": "fail"}.get(self.id, "last"))


@app.workflow(slots=2)
class Mapping(Base):
    """Before format 5, a canceled ``map`` ends as soon as one item has cleaned up."""

    async def run(self, round: int) -> str:
        async def item(seconds):
            try:
                await self.sleep(CENTURY)
            finally:
                await self.sleep(seconds)
                await self.do(f"release {seconds} in round {round}")

        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(q.map(item, [0.01, CENTURY if round == 1 else 0.2], window=2), 0.05)
        await self.do(f"end of round {round}")
        if round == 1:
            await self.go.wait()
            self.restart(2)
        return "mapped"


@app.workflow(slots=2)
class Canceling(Base):
    """In format 3, a cancel is no ``CancelledError``."""

    async def run(self, input: int) -> str:
        try:
            await self.sleep(CENTURY)
        except q.Canceled as error:
            kind = await self.do("task" if isinstance(error, asyncio.CancelledError) else "wait")
        await self.go.wait()
        return kind


@app.workflow(slots=2)
class Following(Base):
    """Before format 6, a repeated ``result()`` does not ask again."""

    async def run(self, input: int) -> str:
        results = [await Plain.at("ended").result(), await Plain.at("ended").result()]
        await self.do("followed")
        await self.go.wait()
        return " ".join(results)


@app.sharded(slots=4)
class Account(q.Component[str]):
    @q.call(idempotent=True)
    async def add(self) -> None:
        await pass_gate(self.key)
        await self.state.put(await self.state.get(int, default=0) + 1)

    @q.read
    async def total(self) -> int:
        return await self.state.get(int, default=0)

    @q.call(idempotent=True)
    async def pay(self, receiver: str) -> None:
        await self.send(Account.at(receiver).add)
