"""The app of the script `app_soak`: for every 12 tasks, it has two workflows and a component."""

import asyncio
import collections
import gc
import os
import sys

import asyncpg
import pydantic

import quorate.app as q
from quorate.app.delivery import receipts
from quorate.app.worker import setup
from quorate.app.workflows.attempts import attempt

SIZE = int(os.environ["SOAK_TASKS"])
RETENTION_SECONDS = 20
SLICE_ITEMS = 10_000
CONTAINERS = (dict, set, list, collections.deque)

setup.TTL_SECONDS = 15.0  # on a busy machine, a full collection outlasts the default lease
attempt.HOLD_SECONDS = float(os.environ["SOAK_HOLD_SECONDS"])
attempt.BUSY_KEY_WAIT_SECONDS = attempt.HOLD_SECONDS / 2
receipts.RELEASE_SECONDS = min(receipts.RELEASE_SECONDS, attempt.HOLD_SECONDS / 5)

app = q.App("soak", version=os.environ.get("WORKER", "caller"))
retry = q.Retry(attempts=2)
default = app.queue("default", concurrency=2, retention=RETENTION_SECONDS, retry=retry)
provider = app.limit("provider", concurrency=8, per_group=1)
schedules = app.schedules()
shop = app.database("shop")


class Order(pydantic.BaseModel):
    id: str
    customer: str
    is_invalid: bool


@app.lifespan
async def pools():
    async with asyncpg.create_pool(os.environ["SHOP_URL"], min_size=0, max_size=2) as pool:
        yield {"shop": pool}


def handle(order: Order) -> str:
    if order.is_invalid:
        raise ValueError(f"the order {order.id} is invalid")
    return order.id


@app.task(transaction=shop)
async def book(connection, order: Order) -> str:
    return await connection.fetchval("SELECT $1::text", handle(order))


def declare_stock(number):
    @app.sharded(name=f"Stock{number}")
    class Stock(q.Component[str]):
        @q.call(idempotent=True)
        async def reserve(self) -> None:
            await self.state.put(await self.state.get(int, default=0) + 1)

    return Stock


def declare_flow(number):
    @app.workflow(name=f"Flow{number}", retention=RETENTION_SECONDS)
    class Flow(q.Workflow[Order, str]):
        async def run(self, order: Order) -> str:
            await STOCKS[number % len(STOCKS)].at(order.customer).reserve()
            await self.charge(order)
            return await TASKS[number].execute(order)

        @q.step(retry=retry)
        def charge(self, order: Order) -> str:
            return handle(order)

    return Flow


TASKS = [app.task(name=f"task{number}", limit=provider if number % 10 == 1 else None)(handle) for number in range(SIZE)]
STOCKS = [declare_stock(number) for number in range(SIZE // 12)]
FLOWS = [declare_flow(number) for number in range(SIZE // 6)]


@app.every(30)
async def tidy() -> None:
    pass


async def in_slices(items):
    """Yield slices of a list, and let the worker renew its lease between them."""
    for start in range(0, len(items), SLICE_ITEMS):
        await asyncio.sleep(0)
        yield items[start : start + SLICE_ITEMS]


def count_attributes(counts, name, holder):
    counts[name] += 1
    if type(holder).__dictoffset__:
        for attribute, value in list(vars(holder).items()):
            if issubclass(type(value), CONTAINERS) and not attribute.startswith("__"):
                counts[f"{name}.{attribute}"] += len(value)


@app.daemon(per="worker")
class Probe(q.Component[None]):
    @q.read
    async def count_items(self) -> dict[str, int]:
        """Count Quorate's objects by class, and the items in their containers by attribute.

        This shows one item for each deployment or group long before the memory of the process does.
        """
        gc.unfreeze()  # frozen objects are not listed
        gc.collect()
        counts = collections.Counter()
        async for objects in in_slices(gc.get_objects()):
            classes = {cls for cls in set(map(type, objects)) if str(cls.__module__).startswith("quorate.")}
            for holder in objects:
                if type(holder) in classes:
                    count_attributes(counts, type(holder).__name__, holder)
        for name, module in list(sys.modules.items()):
            if name.startswith("quorate."):
                count_attributes(counts, name, module)
        return {name: count for name, count in counts.items() if count > 1}
