"""Adds tasks to patient_app.py that make one request to their app when they are released. Each has one attempt."""

import asyncio
from collections.abc import AsyncIterator

import patient_app
from patient_app import block, note, wait

import quorate.app as q
from quorate import QuorateError

app, schedules = patient_app.app, patient_app.app.schedules()
chain = app.queue("chain", concurrency=64, retry=q.Retry(attempts=1))
limit = app.limit("limit", rate=q.Rate(100))


@app.task
async def follow_up(name: str) -> None:
    note("effect", name)


@app.sharded(slots=2)
class Counter(q.Component[str]):
    by_value = q.Index(int, lambda value: value)

    async def _add(self) -> int:
        await self.state.put(value := await self.state.get(int, default=0) + 1)
        return value

    @q.call(idempotent=True)
    async def add(self) -> int:
        return await self._add()

    @q.call
    async def add_plainly(self) -> int:
        return await self._add()

    @q.cast
    async def add_later(self) -> None:
        await self._add()

    @q.call(idempotent=True)
    async def nest(self) -> int:
        return await Counter.at(f"{self.key}!").add()

    @q.stream
    async def values(self) -> AsyncIterator[int]:
        yield await self.state.get(int, default=1)


@app.workflow(slots=2)
class Waiter(q.Workflow[str, None]):
    go = q.Signal()

    async def run(self, name: str) -> None:
        await self.go.wait()


@app.every(86_400)
async def daily() -> None:
    pass


async def collect(values):
    return [value async for value in values]


ASYNC_REQUESTS = {
    "aenqueue": follow_up.aenqueue,
    "aenqueue_many": lambda name: follow_up.aenqueue_many([(name,)]),
    "start": follow_up.start,
    "execute": follow_up.execute,
    "long_timeout": lambda name: follow_up.at(timeout=300).aenqueue(name),
    "add": lambda name: Counter.at(name).add(),
    "add_plainly": lambda name: Counter.at(name).add_plainly(),
    "cast": lambda name: Counter.at(name).add_later(),
    "nest": lambda name: Counter.at(name).nest(),
    "stream": lambda name: collect(Counter.at(name).values()),
    "burst": lambda name: asyncio.gather(*(Waiter.at(name).status() for _ in range(300))),
    "signal": lambda name: Waiter.at(name).signal(Waiter.go, None),
    "cancel": lambda name: Waiter.at(name).cancel(),
    "search": lambda name: Counter.by_value.count(since=0),
    "keys": lambda name: collect(app.keys(Counter)),
    "runs": lambda name: collect(app.runs(Waiter)),
    "schedule": lambda name: schedules.set(name, q.Cron("0 0 29 2 *"), follow_up, name),
    "limit": lambda name: limit.pause(0),
    "job": lambda name: app.trigger("daily"),
    "pause": lambda name: patient_app.idle.pause(),
    "count": lambda name: chain.status(),
    "enqueue_with_timeout": lambda name: follow_up.at(timeout=1).aenqueue(name),
    "add_with_timeout": lambda name: Counter.at(name, timeout=1).add(),
    "execute_with_timeout": lambda name: Waiter.at(name).execute(name, timeout=1),
}
SYNC_REQUESTS = {
    "enqueue": follow_up.enqueue,
    "enqueue_many": lambda name: follow_up.enqueue_many([(name,)]),
    "add": lambda name: q.wait(Counter.at(name).add()),
    "own_loop": lambda name: asyncio.run(follow_up.start(name)),
}


def request_of(name):
    return name.split("-")[-1]


@app.task(queue=chain)
async def ask_on_loop(name: str) -> None:
    await Waiter.at(name).start(name)
    await wait(name)
    try:
        result = await ASYNC_REQUESTS[request_of(name)](name)
    except QuorateError:
        note("raised", name)
    else:
        assert result == 1 or request_of(name) not in ("add", "add_plainly", "nest")
        note("answered", name)


def ask(name):
    block(name)
    try:
        SYNC_REQUESTS[request_of(name)](name)
    except QuorateError:
        note("raised", name)
    else:
        note("answered", name)


@app.task(queue=chain)
def ask_in_thread(name: str) -> None:
    ask(name)


@app.task(queue=chain, process=True)
def ask_in_child(name: str) -> None:
    ask(name)


@app.task(queue=chain, process=True, timeout=40)
def ask_in_hurry(name: str) -> None:
    ask(name)
