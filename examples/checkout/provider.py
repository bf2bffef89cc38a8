"""A mock of a payment provider, with its ledger in memory. It knows nothing of Quorate."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Literal

import httpx
from fastapi import Body, FastAPI, Header, HTTPException


@dataclass
class Charge:
    order: str
    cents: int
    state: Literal["pending", "paid", "declined", "voided"] = "pending"


class Provider:
    """``webhook`` posts an event to the shop. The next ``failures`` charges are booked, but their answers are lost."""

    def __init__(self, webhook: Callable[[dict[str, object]], Awaitable[httpx.Response]]) -> None:
        self.ledger: dict[str, Charge] = {}  # by idempotency key
        self.failures = 0
        self._voided: set[str] = set()
        self._webhook = webhook
        self.api = FastAPI()
        self.api.post("/charges")(self.charge)
        self.api.post("/voids")(self.void)
        self.api.post("/orders/{order}/pay")(self.pay)

    async def charge(
        self, order: Annotated[str, Body()], cents: Annotated[int, Body()], idempotency_key: Annotated[str, Header()]
    ) -> None:
        # An attempt that has timed out may arrive after the void.
        self.ledger.setdefault(idempotency_key, Charge(order, cents, "voided" if order in self._voided else "pending"))
        if self.failures:
            self.failures -= 1
            raise HTTPException(503, "try again")

    async def void(self, order: Annotated[str, Body(embed=True)]) -> None:
        self._voided.add(order)
        for charge in self.ledger.values():
            if charge.order == order:
                charge.state = "voided"

    async def pay(self, order: str, is_paid: bool = True) -> Charge:
        """What the customer does on the provider's page. Repeating it repeats the webhook."""
        for number, charge in enumerate(self.ledger.values(), 1):
            if charge.order == order:
                if charge.state == "pending":
                    charge.state = "paid" if is_paid else "declined"
                event = {"id": f"payment-{number}", "order": order, "is_paid": charge.state == "paid"}
                (await self._webhook(event)).raise_for_status()
                return charge
        raise HTTPException(404, f"the order {order} has not been charged")
