"""Transfer money between accounts so that no crash or retry can lose or duplicate a cent.

    quorate up -- python examples/bank.py
    quorate up -- python examples/bank.py --store postgresql://user@localhost/bank

A transfer needs neither a lock nor a transaction across accounts. The sender commits the debit together with a message
to the receiver, and Quorate applies that message exactly once.

The script runs as a worker, makes random transfers, and then checks every balance. You can add and kill other workers
while it runs: start them with `quorate app run examples.bank:app` and the same --store.

An app keeps the store of its first run. To try the other store, use a new cluster or `quorate app migrate`.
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
CONCURRENCY = 32  # transfers in flight
TIMEOUT = 60.0  # seconds for one call, including retries

app = q.App("bank")


@app.error  # callers in other processes get this same exception type
class InsufficientFunds(Exception):
    """The balance does not cover a transfer."""

    def __init__(self, balance: int) -> None:
        super().__init__(f"the balance is only {balance} cents")
        self.balance = balance


@app.sharded(slots=32, pipeline=True)  # concurrent calls to one account share a commit
class Account(q.Component[str]):
    """A balance in cents, and the bookings that add up to it."""

    @q.call(idempotent=True)
    async def transfer(self, transfer_id: str, to: str, cents: int) -> None:
        """Debit this account, and send the credit to the other one. May raise InsufficientFunds."""
        if cents <= 0:
            raise ValueError(f"cannot transfer {cents} cents: expected a positive amount")
        balance = await self.balance()
        if balance < cents:
            raise InsufficientFunds(balance)
        await self._record(f"{transfer_id}/out", -cents)
        await self.send(Account.at(to).credit, transfer_id, cents)  # committed together with the debit

    @q.call(idempotent=True)
    async def credit(self, transfer_id: str, cents: int) -> None:
        """Add money to this account."""
        await self._record(f"{transfer_id}/in", cents)

    @q.read
    async def balance(self) -> int:
        """Return the balance in cents."""
        return await self.state.get(int, default=0)

    @q.read
    async def bookings(self) -> dict[str, int]:
        """Return the amount of each booking."""
        return {name: cents async for name, cents in self.state.map("bookings", int).items()}

    async def _record(self, name: str, cents: int) -> None:
        await self.state.put(await self.balance() + cents)
        await self.state.map("bookings", int).put(name, cents)  # writes only this entry, not the whole map


async def make_transfers(expected: dict[str, int], count: int) -> int:
    """Make random transfers and update the expected balances. Return the number of declined transfers."""
    names = list(expected)
    numbers = iter(range(count))  # shared by all callers

    async def caller() -> int:
        declined = 0
        for number in numbers:
            sender, receiver = random.sample(names, 2)
            transfer_id = f"transfer-{number}"
            cents = random.randint(1, OPENING_CENTS // 2)
            account = Account.at(sender, timeout=TIMEOUT, idempotency_key=transfer_id)
            try:
                await account.transfer(transfer_id, receiver, cents)
            except InsufficientFunds:
                declined += 1
                continue
            if number % 10 == 0:  # simulate a double click, which the idempotency key makes harmless
                await account.transfer(transfer_id, receiver, cents)
            expected[sender] -= cents
            expected[receiver] += cents
        return declined

    return sum(await asyncio.gather(*(caller() for _ in range(CONCURRENCY))))


async def audit(expected: dict[str, int]) -> bool:
    """Wait for the credits that are still in flight, and return whether every balance is correct."""
    deadline = time.monotonic() + TIMEOUT
    for name, cents in expected.items():
        account = Account.at(name, timeout=TIMEOUT)
        while (balance := await account.balance()) < cents and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        booked = sum((await account.bookings()).values())
        if not balance == booked == cents:
            print(f"FAILED: {name} has {balance} cents and bookings of {booked}; expected {cents}")
            return False
    return True


async def run(url: str | None, store: str | None, accounts: int, transfers: int) -> int:
    """Open the accounts, make the transfers, check the balances, and return the exit code."""
    run_id = uuid.uuid4().hex[:8]  # each run opens its own accounts
    expected = {f"{run_id}-{number}": OPENING_CENTS for number in range(accounts)}
    async with app.run(url, store=store):
        for name, cents in expected.items():
            await Account.at(name, timeout=TIMEOUT).credit("opening", cents)
        started = time.perf_counter()
        declined = await make_transfers(expected, transfers)
        seconds = time.perf_counter() - started
        print(f"{transfers:,} transfers in {seconds:.1f} s; {declined:,} declined for insufficient funds")
        if not await audit(expected):
            return 1
    print(f"OK: all {accounts:,} balances are correct, and still add up to {sum(expected.values()):,} cents")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--accounts", type=int, default=100, help="number of accounts (default: %(default)s)")
    parser.add_argument("--transfers", type=int, default=2000, help="number of transfers (default: %(default)s)")
    parser.add_argument("--url", help="cluster URL (default: QUORATE_URL)")
    parser.add_argument("--store", help="PostgreSQL URL (default: QUORATE_APP_STORE, or the cluster)")
    args = parser.parse_args()
    if args.accounts < 2 or args.transfers < 0:
        parser.error("--accounts must be at least 2, and --transfers must not be negative")
    try:
        return asyncio.run(run(args.url, args.store, args.accounts, args.transfers))
    except quorate.QuorateError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
