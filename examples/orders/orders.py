"""The background work of a small shop: a workflow, a task and a schedule. web.py is its HTTP API."""

from collections.abc import Iterator

from models import Order, Product, engine, sessions
from sqlalchemy import func, select
from sqlalchemy.orm import Session

import quorate.app as q

app = q.App("orders")
shop = app.database("shop")
schedules = app.schedules()


@app.lifespan
def resources() -> Iterator[dict[str, object]]:
    yield {"shop": sessions}  # so transactional steps get a session
    engine.dispose()


@app.task(retry=q.Retry(attempts=5))
def send_mail(to: str, text: str) -> None:
    """A task runs at least once, so a real mail service gets `q.step_id()` as an idempotency key."""
    print(f"mail to {to}: {text}", flush=True)


@app.workflow
class Fulfill(q.Workflow[int, str]):
    async def run(self, order_id: int) -> str:
        customer, status = await self.take_from_stock(order_id)
        await send_mail.execute(customer, f"order {order_id} is {status}")
        return status

    @q.step(transaction=shop)
    def take_from_stock(self, session: Session, order_id: int) -> tuple[str, str]:
        """These changes commit exactly once, even if the worker dies right after the commit."""
        order = session.get_one(Order, order_id)
        product = session.get(Product, order.product, with_for_update=True)
        if product is None or product.stock < order.count:
            order.status = "rejected"
        else:
            product.stock -= order.count
            order.status = "confirmed"
        return order.customer, order.status


@app.task
def send_digest(customer: str) -> None:
    """Each customer who subscribes has a schedule that starts this task."""
    with sessions() as session:
        count = session.scalar(select(func.count()).where(Order.customer == customer, Order.status == "confirmed"))
    q.wait(send_mail.start(customer, f"confirmed orders so far: {count}"))
