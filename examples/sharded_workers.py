"""Partition customers among workers, so that only one worker at a time processes a customer's orders.

    quorate up -- python examples/sharded_workers.py

Customers are hashed onto a fixed number of shards. Three mechanisms then work together:

- The hash ring of a group decides which worker should own each shard.
- A lock per shard ensures that only one worker owns it, even while two workers see different rings.
- Each write carries the lock's fencing token, so a worker that was paused cannot overwrite its successor's work.

The script starts two workers. While orders arrive, it adds a third worker and then stops the first.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import sys
import threading
import time

import quorate
from quorate import op
from quorate.ring import Jump

# The address of the cluster that `quorate up` starts by default.
DEFAULT_URL = "quorate://127.0.0.1:7400,127.0.0.1:7401,127.0.0.1:7402"
SHARDS = [f"orders/shard/{number}" for number in range(32)]
SHARD_OF = Jump(SHARDS)  # maps each customer to a shard, and never changes
ORDER_PREFIX = "orders/of/"
ORDERS_PER_CUSTOMER = 3
LEASE = 2.0  # seconds until an unresponsive worker loses its shards
TIMEOUT = 60.0
TEMPORARY_ERRORS = (quorate.NotHappened, quorate.Indeterminate, quorate.SessionLost)  # an outage, or a lost lock


class Worker(threading.Thread):
    """A worker. This example uses threads; in production, each worker would be a separate process."""

    def __init__(self, name: str, url: str) -> None:
        super().__init__(name=name)
        self.client = quorate.connect(url)
        self.client.wait_ready(math.inf)
        self.membership = self.client.group("orders").join(name, lease=LEASE)
        self.live_ring = self.client.ring("orders")
        self.locks: dict[str, quorate.Lock] = {}
        self.ring_changed = threading.Event()
        self.stopping = False
        self.live_ring.on_change(lambda old, new, moves: self.ring_changed.set())

    def run(self) -> None:
        while not self.stopping:
            with contextlib.suppress(*TEMPORARY_ERRORS):
                self.reconcile()
            self.ring_changed.wait(0.1)  # retry soon, because the previous owner may still hold a lock
            self.ring_changed.clear()
        self.live_ring.close()
        self.client.close()  # releases the locks

    def reconcile(self) -> None:
        """Release the shards that the ring no longer assigns to this worker, and lock the ones that it does."""
        ring = self.live_ring.ring  # use one snapshot for the whole pass
        wanted = {shard for shard in SHARDS if len(ring) and ring[shard] == self.name}
        for shard, lock in list(self.locks.items()):
            if shard not in wanted or not lock.held:
                self.locks.pop(shard).release()
        for shard in wanted - self.locks.keys():
            lock = self.client.lock(shard, lease=LEASE)
            if lock.acquire(timeout=0):
                self.locks[shard] = lock

    def process(self, customer: str, order: int) -> bool:
        """Process an order. Return False if this worker does not own the customer, or cannot record the order."""
        shard = SHARD_OF[customer]
        lock = self.locks.get(shard)
        if lock is None or not lock.held:
            return False
        key = f"{ORDER_PREFIX}{customer}/{order}"
        record = self.client.transaction().when(op.missing(key)).then(op.put(key, self.name.encode()))
        try:
            record.commit(if_fence=(shard, lock.token))
        except TEMPORARY_ERRORS:
            return False  # the condition makes it safe to offer the order again
        return True


def dispatch(workers: list[Worker], customer: str, order: int) -> None:
    """Offer an order to the workers until one of them processes it."""
    while not any(worker.process(customer, order) for worker in workers):
        time.sleep(0.01)


def place_orders(url: str, customers: list[str]) -> None:
    """Place one order per customer in each round, and change the workers between the rounds."""
    workers: list[Worker] = []

    def start_worker() -> None:
        workers.append(Worker(f"worker-{len(workers) + 1}", url))
        workers[-1].start()

    try:
        start_worker()
        start_worker()
        for order in range(ORDERS_PER_CUSTOMER):
            if order == 1:
                start_worker()
            if order == 2:
                workers[0].stopping = True
            active = [worker for worker in workers if not worker.stopping]
            for customer in customers:
                dispatch(active, customer, order)
            print(f"round {order + 1}: {len(customers)} orders, with {', '.join(worker.name for worker in active)}")
    finally:
        for worker in workers:
            worker.stopping = True
        for worker in workers:
            worker.join()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--url", default=os.environ.get("QUORATE_URL", DEFAULT_URL), help="cluster URL (default: QUORATE_URL)"
    )
    parser.add_argument("--customers", type=int, default=50, help="number of customers (default: %(default)s)")
    args = parser.parse_args()
    place_orders(args.url, [f"customer-{number}" for number in range(args.customers)])

    with quorate.connect(args.url, timeout=TIMEOUT) as client:
        orders = client.range(prefix=ORDER_PREFIX)
        client.delete_range(prefix=ORDER_PREFIX)
    # The version of a key counts its writes.
    if len(orders) != ORDERS_PER_CUSTOMER * args.customers or any(order.version != 1 for order in orders):
        print("FAILED: an order is missing or was processed twice")
        return 1
    print(f"OK: {len(orders)} orders, each processed exactly once")
    return 0


if __name__ == "__main__":
    sys.exit(main())
