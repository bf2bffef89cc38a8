"""A shop that starts work in the transactions of its own database."""

import asyncio
from types import SimpleNamespace

import quorate.app as q
from quorate import InvalidArgument


def create_shop(name="shop", *, has_refunds=True):
    """Return an app with its parts. Calls of the accounts whose names begin with "slow" wait for ``gate``."""
    app = q.App(name)
    shop = SimpleNamespace(app=app, database=app.database("db"), gate=asyncio.Event(), headers=[])

    class Book:
        @q.call(idempotent=True, timeout=600)
        async def add(self, entry: str) -> None:
            if str(self.key).startswith("slow"):
                await shop.gate.wait()
            with q.headers() as headers:
                shop.headers.append(dict(headers))
            await self.state.put([*await self.entries(), entry])

        @q.read
        async def entries(self) -> list[str]:
            return await self.state.get(list[str], default=[])

    class Refunds:
        @q.call(idempotent=True)
        async def refund(self, entry: str) -> None:
            await self.add(f"refund {entry}")

    @app.sharded(slots=4)
    class Account(Book, *[Refunds] * has_refunds, q.Component[str]): ...

    @app.sharded(slots=2, where=["gpu"])
    class Render(Book, q.Component[int]): ...

    @app.daemon(per="worker")
    class Log(Book, q.Component[None]): ...

    @app.workflow(slots=4, retention=60)
    class Checkout(q.Workflow[int, int]):
        paid = q.Signal(int)

        async def run(self, cents: int) -> int:
            return cents or await self.paid.wait()

    @app.workflow(slots=1)
    class Follow(q.Workflow[str, str]):
        async def run(self, id: str) -> str:
            try:
                return str(await Checkout.at(id).result(missing="wait"))
            except InvalidArgument as error:
                return str(error)

    @app.task
    def double(number: int, *, plus: int = 0) -> int:
        return 2 * number + plus

    vars(shop).update(double=double, Account=Account, Render=Render, Log=Log, Checkout=Checkout, Follow=Follow)
    return shop


app = create_shop().app
