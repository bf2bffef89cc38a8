"""A feed passes values from calls to open streams."""

from collections.abc import AsyncIterator

import pytest

import quorate.app as q
from app.support.event_loop import in_event_loop
from quorate import CallFailed, ConnectionLost, InvalidArgument, Overloaded
from quorate.testing import run_app

app = q.App("feeds")


@app.singleton
class Ticker(q.Component[None]):
    async def on_activate(self):
        self.feed = q.Feed()

    @q.call(idempotent=True)
    def publish(self, price: int) -> int:
        q.wait(self.state.put(price))
        self.feed.publish(price)
        assert price > 0
        return self.feed.subscribers

    @q.stream
    async def prices(self) -> AsyncIterator[int]:
        async for price in self.feed.subscribe(0):
            yield price


@in_event_loop
async def test_open_streams_get_committed_values_only():
    async with run_app(app) as rig:
        first, second = Ticker.at().prices(), Ticker.at().prices()
        assert (await anext(first), await anext(second)) == (0, 0)
        assert await Ticker.at().publish(5) == 2
        assert (await anext(first), await anext(second)) == (5, 5)
        await second.aclose()
        await rig.settle()
        assert await Ticker.at().publish(6) == 1
        assert await anext(first) == 6
        with pytest.raises(CallFailed):
            await Ticker.at().publish(-1)
        with pytest.raises(ConnectionLost):
            await anext(first)


@in_event_loop
async def test_slow_subscriber_fails_alone():
    feed = q.Feed(limit=2)
    slow, fast = feed.subscribe(), feed.subscribe()
    for number in range(5):
        feed.publish(number)
        assert await anext(fast) == number
    assert (await anext(slow), await anext(slow)) == (0, 1)
    with pytest.raises(Overloaded, match="more than 2 values behind"):
        await anext(slow)


@in_event_loop
async def test_dropping_feed_keeps_copies_of_the_latest_values():
    feed, value = q.Feed(limit=2, overflow="drop"), {}
    subscriber = feed.subscribe()
    for number in range(5):
        value["number"] = number
        feed.publish(value)
    feed.close()
    assert [value["number"] async for value in subscriber] == [3, 4]
    assert [value async for value in feed.subscribe("last")] == ["last"]


@pytest.mark.parametrize("options", [{"limit": 0}, {"overflow": "wait"}])
def test_options_are_checked(options):
    with pytest.raises(InvalidArgument, match="expected"):
        q.Feed(**options)
