"""A placer that skips settled components overlooks no slot, even if its table is late or misses changes."""

from __future__ import annotations

import random

import msgspec
import pytest

from quorate.app.core.records.slots import Declaration, Offer, claim_key
from quorate.app.placement.plan import Placer
from quorate.app.placement.table import PLANS, WORKERS, Table, Worker
from quorate.backends.history import key_events
from quorate.backends.service import KeyRow
from quorate.ring import SlotMap
from quorate.store.views import EventKind

SLOTS = 3
DECLARATIONS = dict.fromkeys(["Cart", "Stock"], Declaration("sharded", SLOTS))


class Store:
    """Rows, and a table that follows them only when asked."""

    def __init__(self):
        self.rows, self.seen, self.events, self.revision, self.table = {}, {}, [], 0, Table()

    def put(self, keys, value):
        self.revision += 1
        for key in map(str.encode, keys):
            self.rows[key] = KeyRow(key, value, create_revision=self.revision, mod_revision=self.revision, version=1)

    def delete(self, key):
        self.revision += 1
        self.rows.pop(key.encode(), None)

    def fetch(self):
        """Merge the changes since the last call, as ZooKeeper and Consul do."""
        self.events += key_events(self.seen, self.rows, self.revision)
        self.seen = self.rows.copy()

    def apply(self):
        event = self.events.pop(0)
        if event.kind is EventKind.PUT:
            self.table.put(event.name, event.value, event.revision, event.revision, event.session)
        else:
            self.table.delete(event.name)

    def read_again(self):
        self.table.clear()
        self.seen, self.events = {}, []
        self.fetch()
        while self.events:
            self.apply()


def disturb(store, placer, chance):
    name, component = chance.choice(["w1", "w1", "w2"]), chance.choice(list(DECLARATIONS))
    slot_ids = {(component, chance.randrange(SLOTS)) for _ in range(2)}
    weights = {"claim": 40, "release": 20, "fetch": 20, "join": 4, "leave": 1, "plan": 3, "compact": 1}
    match chance.choices(list(weights), weights.values())[0]:
        case "claim":
            keys = [claim_key(*slot_id) for slot_id in sorted(slot_ids)]
            store.put([key for key in keys if key.encode() not in store.rows], name.encode())
            if chance.random() < 0.8:  # otherwise the answer is lost
                placer.held.update(id for id in slot_ids if store.rows[claim_key(*id).encode()].value == b"w1")
        case "release":
            for slot_id in sorted(slot_ids):
                store.delete(claim_key(*slot_id))
                placer.held.discard(slot_id)
        case "fetch":
            store.fetch()
        case "join":
            worker = Worker(name, "127.0.0.1:1", name, offers=dict.fromkeys(DECLARATIONS, Offer(("add",), ())))
            store.put([WORKERS + name], msgspec.json.encode(worker))
        case "leave":
            store.delete(WORKERS + name)
        case "plan":
            store.put([PLANS + component], SlotMap({name, "w2"}, slots=SLOTS).to_bytes())
        case "compact":
            store.read_again()


@pytest.mark.parametrize("seed", range(5))
def test_placer_agrees_with_a_new_one_whenever_the_table_has_caught_up(seed):
    chance, store, placer = random.Random(seed), Store(), Placer("w1", DECLARATIONS, set())
    for _ in range(3000):
        disturb(store, placer, chance)
        while store.events and chance.random() < 0.8:
            store.apply()
            if chance.random() < 0.3:
                placer.decide(store.table, 0.0)
        claims = placer.decide(store.table, 0.0).claims
        if store.seen == store.rows and not store.events:
            assert claims == Placer("w1", DECLARATIONS, placer.held).decide(store.table, 0.0).claims
