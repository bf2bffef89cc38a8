"""Run these tests with `python -m pytest` in this directory."""

import io
from datetime import timedelta

import pytest
from auction import Auction, Bid, BidTooLow, app

from quorate.testing import run_app

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]


async def test_best_bid_survives_a_crash() -> None:
    async with run_app(app, provide={"reports": io.StringIO()}) as rig:
        await Auction.at("vase").bid(Bid(bidder="anna", cents=500))
        await rig.crash(Auction.at("vase"))
        with pytest.raises(BidTooLow, match="501"):
            await Auction.at("vase").bid(Bid(bidder="ben", cents=400))


async def test_lot_is_sold_after_three_days_and_reported() -> None:
    reports = io.StringIO()
    async with run_app(app, provide={"reports": reports}) as rig:
        await Auction.at("vase").bid(Bid(bidder="anna", cents=500))
        await rig.clock.advance(timedelta(days=3))
        assert (await Auction.at("vase").show()).is_sold
        await rig.clock.advance(timedelta(hours=25))
        assert reports.getvalue().endswith("500 cents so far\n")
