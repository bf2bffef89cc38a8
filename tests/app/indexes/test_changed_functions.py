"""An index is built again if the code of its function changes, even without a new version."""

import sys
import types

import pytest

from app.support.apps.index_app import Record, eventually, fleet, keys_of, program, refusal
from app.support.event_loop import in_event_loop
from quorate import aio
from quorate.app.core.records.slots import Offer
from quorate.app.indexes import builder, builds
from quorate.app.indexes import client as index_client
from quorate.app.model.fingerprints import fingerprint_of

SOURCE = """
import dataclasses, enum, functools, re

RANKS = {"gold": 1, "silver": 2}
SPACES = re.compile(" +")

class Tier(enum.Enum):
    GOLD = "gold"

@dataclasses.dataclass
class Order:
    customer: str
    tier: str = "silver"
    note: str = ""

    @property
    def rank(self):
        return RANKS[self.tier]

    def unused(self):
        return 1

@functools.cache
def clean(text, *, joint="-"):
    return SPACES.sub(joint, text.lower())

function = lambda order: (clean(order.customer), order.rank, order.tier in {"a", "b", Tier.GOLD.value})
"""


def fingerprint(source, name="shop"):
    sys.modules[name] = module = types.ModuleType(name)
    try:
        exec(source, vars(module))
        return fingerprint_of(module.function, module.Order)
    finally:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("old", "new", "matters"),
    [
        ("order.rank,", "-order.rank,", True), (".lower()", ".upper()", True), ('"silver": 2', '"silver": 3', True),
        ('joint="-"', 'joint="_"', True), ('" +"', '" *"', True), ('GOLD = "gold"', 'GOLD = "g"', True),
        ("RANKS[self.tier]", "RANKS[self.note]", True), ('str = "silver"', 'str = "gold"', True),
        ("return 1", "return 2", False), ("\nRANKS =", "\n\n# a comment\nRANKS =", False), ("order", "row", False),
        ('note: str = ""', 'note: str = "-"\n    cents: int = 0', False),
        ('GOLD = "gold"', 'GOLD = "gold"\n    IRON = "iron"', False),
    ],
)  # fmt: skip
def test_hash_covers_what_the_function_depends_on(old, new, matters):
    assert old in SOURCE
    assert (fingerprint(SOURCE.replace(old, new), "other_name") != fingerprint(SOURCE)) is matters


def test_hash_covers_all_members_of_an_enum_that_is_used_as_a_whole():
    source = SOURCE.replace("Tier.GOLD.value", "Tier.GOLD.value, *Tier")
    assert fingerprint(source.replace('GOLD = "gold"', 'GOLD = "gold"\n    IRON = "iron"')) != fingerprint(source)


def test_index_without_a_stored_hash_stays_complete():
    complete = builds.Builds(1, {"by_name": builds.Build(1, "complete", "scan")})
    planned = builds.plan(complete, [Offer(indexes={"by_name": 1}, index_codes={"by_name": "abc"})], "next")
    assert planned == builds.Builds(1, {"by_name": builds.Build(1, "complete", "scan", code="abc")})


@in_event_loop
async def test_search_never_mixes_the_rows_of_two_functions(monkeypatch):
    monkeypatch.setattr(index_client, "READY_SECONDS", 0.0)
    monkeypatch.setattr(builder, "RETRY_SECONDS", 0.02)
    old, old_order = program(by_name=lambda order: order.customer)
    new, order = program(by_name=lambda order: order.customer.lower())
    async with aio.local() as client, fleet(client) as workers:
        first = await workers.start(old)
        await old_order.at("first", timeout=60).put(Record("Anna", 1))
        await eventually(old_order.by_name.count)
        await workers.start(new)
        await order.at("second", timeout=60).put(Record("Anna", 2))
        await eventually(lambda: refusal(order.by_name), lambda text: "the same code for its function" in text)
        await workers.stop(first)
        assert await eventually(lambda: keys_of(order.by_name.find("anna"))) == ["first", "second"]
