"""A parent whose child fails during an outage, for the commands and pages that repair them."""

import contextlib

import quorate.app as q
from polling import until
from quorate.app.sync import SyncRunning


@contextlib.contextmanager
def failed_family(url):
    """Run the app ``family``, whose run ``Order 'o'`` has a deadline and has failed. Yields its status function."""
    app, outage = q.App("family"), [True]

    @app.workflow(slots=1)
    class Delivery(q.Workflow[None, None]):
        async def run(self, input: None) -> None:
            await self.ship()

        @q.step(retry=q.Retry(attempts=1))
        async def ship(self) -> None:
            if outage:
                raise ConnectionError("the carrier is away")

    @app.workflow(slots=1)
    class Order(q.Workflow[None, None]):
        async def run(self, input: None) -> None:
            try:
                await Delivery.at(self.id).execute(None)
            finally:
                await self.unlock()

        @q.step
        async def unlock(self) -> None:
            pass

    def status():
        return running.call(Order.at("o", timeout=60).status()).status

    with SyncRunning(lambda: app.run(url, name="w1")) as running:
        running.call(Order.at("o", timeout=60).start(None, deadline=3600))
        until(lambda: status() == "failed")
        outage.clear()
        yield status
