"""The HTTP API of the auction house. Each process is also a worker.

Start it in this directory:

    pip install msgspec cronsim fastapi uvicorn
    quorate up -- uvicorn web:api --workers 2

Then place a bid, and follow the lot:

    curl localhost:8000/lots/vase/bids --json '{"bidder": "anna", "cents": 500}'
    curl localhost:8000/lots/vase/events
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Annotated

from auction import AlreadySold, Auction, Bid, BidTooLow, Lot, app
from fastapi import FastAPI, Header, HTTPException, Path
from fastapi.responses import StreamingResponse

from quorate import Indeterminate, InvalidArgument

Name = Annotated[str, Path(max_length=100)]


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with app.run():
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/lots/{name}/bids")
async def place_bid(name: Name, bid: Bid, idempotency_key: Annotated[str | None, Header()] = None) -> Lot:
    try:
        return await Auction.at(name, timeout=15, idempotency_key=idempotency_key).bid(bid)
    except BidTooLow as error:
        raise HTTPException(409, {"minimum": error.minimum}) from None
    except (AlreadySold, InvalidArgument) as error:
        raise HTTPException(409, str(error)) from None


@api.get("/lots/{name}")
async def show(name: Name) -> Lot:
    return await Auction.at(name, timeout=15).show()


@api.get("/lots/{name}/events")
async def events(name: Name) -> StreamingResponse:
    async def lines() -> AsyncIterator[str]:
        with suppress(Indeterminate):  # the lot has moved, or is quiet: a browser connects again
            async for lot in Auction.at(name, timeout=600).watch():
                yield f"data: {lot.model_dump_json()}\n\n"

    return StreamingResponse(lines(), media_type="text/event-stream")
