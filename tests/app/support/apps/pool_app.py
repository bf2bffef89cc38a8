"""An app with one component of each kind, of which only ``Model`` belongs to a pool."""

import quorate.app as q

app = q.App("pools")
images = app.limit("images", concurrency=1)


@app.sharded(slots=4, where=["gpu"])
class Model(q.Component[str]):
    @q.read
    async def ping(self) -> str:
        return "pong"


@app.sharded(slots=4)
class Cart(q.Component[str]):
    @q.read
    async def ping(self) -> str:
        return "pong"


@app.singleton
class Billing(q.Component[None]):
    pass


@app.daemon(per="worker")
class Cache(q.Component[None]):
    pass


@app.daemon(per="node")
class Metrics(q.Component[None]):
    pass


@app.cron("@yearly")
async def report() -> None:
    pass
