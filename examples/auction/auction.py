"""An auction house: a component for each lot, and one that records sales. web.py is its HTTP API."""

import os
from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import TextIO

from pydantic import BaseModel, Field

import quorate.app as q

app = q.App("auction")


class Bid(BaseModel):
    bidder: str = Field(min_length=1, max_length=100)
    cents: int = Field(gt=0, lt=10**12)


class Lot(BaseModel):
    best: Bid | None = None
    is_sold: bool = False


@app.error
class BidTooLow(Exception):
    def __init__(self, minimum: int) -> None:
        super().__init__(f"bid at least {minimum} cents")
        self.minimum = minimum


@app.error
class AlreadySold(Exception):
    pass


@app.sharded(slots=64)
class Auction(q.Component[str]):
    """A lot is sold three days after its last bid."""

    async def on_activate(self) -> None:
        self.lot = await self.state.get(Lot, default=Lot())
        self.changes: q.Feed[Lot] = q.Feed(overflow="drop")

    @q.call(idempotent=True)
    async def bid(self, bid: Bid) -> Lot:
        if self.lot.is_sold:
            raise AlreadySold(f"{self.key} is sold")
        if self.lot.best and bid.cents <= self.lot.best.cents:
            raise BidTooLow(self.lot.best.cents + 1)
        await self.remind("sell", after=timedelta(days=3))
        return await self.save(Lot(best=bid))

    async def on_reminder(self, name: str) -> None:
        if self.lot.best:  # a reminder may be repeated, and so may both steps
            await self.save(Lot(best=self.lot.best, is_sold=True))
            await self.send(Sales.at().add, self.key, self.lot.best)

    @q.read
    async def show(self) -> Lot:
        return self.lot

    @q.stream
    async def watch(self) -> AsyncIterator[Lot]:
        async for lot in self.changes.subscribe(self.lot):
            yield lot
            if lot.is_sold:
                return

    async def save(self, lot: Lot) -> Lot:
        await self.state.put(lot)
        self.lot = lot
        self.changes.publish(lot)
        return lot


@app.singleton
class Sales(q.Component[None]):
    @q.call(idempotent=True)
    async def add(self, lot: str, bid: Bid) -> None:
        await self.state.map("sold", Bid).put(lot, bid)

    @q.read
    async def total(self) -> int:
        return sum([bid.cents async for _, bid in self.state.map("sold", Bid).items()])


@app.lifespan
def resources() -> Iterator[dict[str, TextIO]]:
    with open(os.environ.get("AUCTION_REPORTS", "reports.txt"), "a", encoding="utf-8") as reports:
        yield {"reports": reports}


@app.cron("0 3 * * *", tz="Europe/Berlin")
async def nightly(run: q.Run, reports: TextIO) -> None:
    print(f"{run.due:%Y-%m-%d}: {await Sales.at().total()} cents so far", file=reports, flush=True)
