"""Move money between accounts, so that no crash and no retry can lose or double a cent.

    quorate up -- python examples/bank.py
    quorate up -- python examples/bank.py --store postgresql://user@localhost/bank

The program joins the app as a worker, makes random transfers, and checks every balance. More workers may come and go
meanwhile: `quorate app run examples.bank:app`, with the same --store. An app stays with the store of its first run, so
use another cluster, or `quorate app migrate`, to try the other one.

A transfer needs no lock and no transaction across accounts. The debit and a message to the receiver are one commit,
and Quorate applies that message exactly once.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
import uuid

import quorate
import quorate.app as q

OPENING_CENTS = 10_000
CALLERS = 32
TIMEOUT = 60.0

app = q.App("bank")


@app.error  # callers can catch it as itself
class InsufficientFunds(Exception):
    """The balance does not cover a transfer."""

    def __init__(self, balance: int) -> None:
        super().__init__(f"the balance is only {balance} cents")
        self.balance = balance


@app.sharded(slots=32, pipeline=True)  # concurrent transfers of one account share a commit
class Account(q.Component[str]):
    """A balance in cents, and the bookings that led to it."""

    @q.call(idempotent=True)
    async def transfer(self, id: str, to: str, cents: int) -> None:
        """Debit this account now, and credit the other one soon. Raises InsufficientFunds."""
        if cents <= 0:
            raise ValueError(f"cannot transfer {cents} cents: expected a positive amount")
        balance = await self.balance()
        if balance < cents:
            raise InsufficientFunds(balance)
        await self._book(f"{id}/out", -cents)
        await self.send(Account.at(to).credit, id, cents)

    @q.call(idempotent=True)
    async def credit(self, id: str, cents: int) -> None:
        """Add money to this account."""
        await self._book(f"{id}/in", cents)

    @q.read
    async def balance(self) -> int:
        """Return the balance."""
        return await self.state.get(int, default=0)

    @q.read
    async def bookings(self) -> dict[str, int]:
        """Return the amount of each booking."""
        return {name: cents async for name, cents in self.state.map("bookings", int).items()}

    async def _book(self, name: str, cents: int) -> None:
        await self.state.put(await self.balance() + cents)
        await self.state.map("bookings", int).put(name, cents)  # writes one entry, however many there are


async def make_transfers(expected: dict[str, int], count: int) -> int:
    """Make random transfers, and apply them to the expected balances. Return how many were declined."""
    names, numbers = list(expected), iter(range(count))

    async def caller() -> int:
        declined = 0
        for number in numbers:
            sender, receiver = random.sample(names, 2)
            id, cents = f"transfer-{number}", random.randint(1, OPENING_CENTS // 2)
            account = Account.at(sender, timeout=TIMEOUT, idempotency_key=id)
            try:
                await account.transfer(id, receiver, cents)
            except InsufficientFunds:
                declined += 1
                continue
            if number % 10 == 0:  # a customer clicks twice; the idempotency key makes that harmless
                await account.transfer(id, receiver, cents)
            expected[sender] -= cents
            expected[receiver] += cents
        return declined

    return sum(await asyncio.gather(*(caller() for _ in range(CALLERS))))


async def audit(expected: dict[str, int]) -> bool:
    """Wait for the credits that are still under way, and return whether every account is right."""
    deadline = time.monotonic() + TIMEOUT
    for name, cents in expected.items():
        account = Account.at(name, timeout=TIMEOUT)
        while (balance := await account.balance()) < cents and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        booked = sum((await account.bookings()).values())
        if not balance == booked == cents:
            print(f"WRONG: {name} should have {cents} cents, but has {balance} and bookings of {booked}")
            return False
    return True


async def run(url: str | None, store: str | None, accounts: int, transfers: int) -> int:
    branch = uuid.uuid4().hex[:8]  # each run opens its own accounts
    expected = {f"{branch}-{number}": OPENING_CENTS for number in range(accounts)}
    async with app.run(url, store=store):
        for name, cents in expected.items():
            await Account.at(name, timeout=TIMEOUT).credit("opening", cents)
        started = time.perf_counter()
        declined = await make_transfers(expected, transfers)
        print(f"{transfers:,} transfers in {time.perf_counter() - started:.1f} s, {declined:,} of them declined")
        if not await audit(expected):
            return 1
    print(f"all {accounts:,} balances are right, and add up to {sum(expected.values()):,} cents as before")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--accounts", type=int, default=100, help="(default: 100)")
    parser.add_argument("--transfers", type=int, default=2000, help="(default: 2000)")
    parser.add_argument("--url", help="the cluster (default: QUORATE_URL)")
    parser.add_argument("--store", help="a PostgreSQL URL (default: QUORATE_APP_STORE, or the cluster)")
    options = parser.parse_args()
    if options.accounts < 2 or options.transfers < 0:
        parser.error("expected at least 2 accounts and 0 transfers")
    try:
        return asyncio.run(run(options.url, options.store, options.accounts, options.transfers))
    except quorate.QuorateError as error:
        print(f"not finished: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
