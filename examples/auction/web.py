"""The HTTP API of the auction house. Each process is also a worker.

Start it in this directory:

    pip install msgspec cronsim fastapi uvicorn
    quorate up -- uvicorn web:api --workers 2

Then place a bid, and follow the lot:

    curl localhost:8000/Auction/vase/bid --json '{"bid": {"bidder": "anna", "cents": 500}}'
    curl localhost:8000/Auction/vase/watch

http://localhost:8000/docs describes all routes.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from auction import Auction, app
from fastapi import FastAPI, Request

import quorate.app as q
from quorate.app.http import router


@asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    async with app.run():
        yield


async def authorize(request: Request, call: q.HttpCall) -> q.Allow:
    """Let anyone look and bid. A real site also checks that the bidder is the user who has logged in."""
    return q.Allow(call.arguments["bid"].bidder if call.method == "bid" else "guest")


api = FastAPI(title="Auction", lifespan=lifespan)
api.include_router(router(app, expose=[Auction.bid, Auction.show, Auction.watch], authorize=authorize))
