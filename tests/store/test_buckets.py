"""Token buckets in the store. tests/recipes/limiter_world.py judges them together with the processes that use them."""

import struct
from fractions import Fraction
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.errors import InvalidArgument
from quorate.store import Store, commands
from quorate.store._store import KeyDeadlines
from quorate.store.views import Limit, Status
from store.driver import Driver

SECOND = MILLION = 10**6


class Part(NamedTuple):
    limit: int
    taken: int
    held: int
    left: float


class Limiter:
    """A limiter of 10 tokens a second with a burst of 100, and its leader."""

    def __init__(self):
        self.log = Driver()
        self.log.ok(commands.set_version(7))
        self.leader, self.leadership, self.now_us = KeyDeadlines(self.log.store), 1, 0
        self.sequence = 0

    def take(self, *costs, key="k", burst=100, rate=10, period_us=SECOND, **fields):
        self.sequence += 1
        part = commands.from_bucket(key, list(costs), **{"sequence": self.sequence, "hold_ms": 5000, **fields})
        take = commands.take("l", burst, rate * MILLION, period_us, [part])
        result = self.log.ok(self.leader.stamp(take, self.leadership, self.now_us))
        self.leader.update(-(-self.now_us // 1000))
        limit, taken, held, left = struct.unpack("<BHQQ", result.body)
        return Part(limit, taken, held, left / MILLION)

    def wait(self, seconds):
        self.now_us += round(seconds * SECOND)
        while cohorts := self.leader.due(self.now_us // 1000):
            self.log.ok(commands.expire_keys(cohorts))

    def keys(self):
        return self.log.store.reader.range(keys_only=True)[0]


@pytest.fixture
def limiter():
    return Limiter()


def test_costs_are_taken_up_to_the_first_that_does_not_fit(limiter):
    assert limiter.take(60, 30, 20, 1) == (0, 2, 0, 10)
    limiter.wait(0.25)
    assert limiter.take(13) == (0, 0, 0, 12.5)
    assert limiter.log.store.reader.get("l/k").version == 1  # a refusal writes nothing


def test_rows_expire_when_their_buckets_are_full_and_not_before(limiter):
    limiter.take(10, key="a"), limiter.take(30, key="b")
    for seconds, keys in ((0.999, [b"l", b"l/a", b"l/b"]), (0.003, [b"l", b"l/b"]), (2, [])):
        limiter.wait(seconds)
        assert limiter.keys() == keys


def test_holdings_take_room_and_at_most_a_quarter(limiter):
    assert [limiter.take(holder=holder, wanted=100).held for holder in range(1, 6)] == [12, 12, 1, 0, 0]
    limiter.wait(4)
    assert limiter.take().left == 75
    assert limiter.take(holder=1, kept=2, spent=3) == (0, 0, 2, 82)


def test_spent_tokens_are_charged_when_they_were_spent(limiter):
    limiter.take(holder=1, wanted=12)
    limiter.wait(2)
    assert limiter.take(holder=1, spent=12, spent_ago_us=SECOND // 2).left == 93


def test_expired_holding_counts_as_spent_at_its_expiry(limiter):
    limiter.take(holder=1, wanted=12)
    limiter.wait(5.5)
    assert limiter.take(1).left == 92
    assert limiter.take(holder=1, kept=12).held == 0


def test_overtaken_part_is_ignored(limiter):
    limiter.take(holder=1, wanted=12, sequence=5)
    assert limiter.take(50, holder=1, sequence=4) == (0, 0, 0, 0)
    assert limiter.take().left == 88


def test_reset_forgives_the_debt_and_keeps_the_holdings_of_others(limiter):
    limiter.take(80, holder=1, wanted=12)
    assert limiter.take(resets=True).left == 88
    limiter.take(holder=1, spent=12, resets=True)
    assert limiter.keys() == [b"l"]


def test_new_leader_counts_only_the_time_that_it_can_prove(limiter):
    limiter.take(100)
    limiter.wait(2)
    ages = limiter.leader.ages(limiter.now_us // 1000)
    limiter.leader, limiter.leadership, limiter.now_us = KeyDeadlines(limiter.log.store), 2, 10**9 * SECOND
    assert limiter.take().left == 0
    limiter.leader.adopt(ages, limiter.now_us // 1000 - 1000)
    assert limiter.take(5).left == 25
    limiter.now_us -= SECOND  # not even a clock that goes back adds tokens
    assert limiter.take().left == 25


def test_large_debt_is_repaid_at_the_rate_under_which_it_was_made(limiter):
    limiter.take(100)
    limiter.wait(9.7)
    assert limiter.take(1, burst=5, rate=1) == (0, 1, 0, 1)
    limiter.wait(1)
    assert limiter.take(burst=5, rate=1).left == 2


def test_buckets_from_before_their_clock_are_full(limiter):
    limiter.take(100)
    limiter.log.ok(commands.delete("l"))
    assert [limiter.take(1).left, limiter.take(1).left] == [99, 98]


def test_full_store_refuses_only_the_parts_that_need_room(limiter):
    limiter.take(1)
    limiter.log.ok(commands.set_limits({Limit.KEYS: 2}))
    assert (limiter.take(1, key="new"), limiter.take(1).taken) == ((Limit.KEYS, 0, 0, 0), 1)
    take = commands.take("other", 1, 1, 1, [commands.from_bucket("k", [1])])
    assert limiter.log.do(limiter.leader.stamp(take, 1, 0)).status is Status.LIMIT


def test_take_needs_a_stamp_and_store_version_7():
    log, take = Driver(), commands.take("l", 1, 1, 1, [commands.from_bucket("k", [1])])
    log.ok(commands.set_version(6))
    result = log.do(KeyDeadlines(log.store).stamp(take, 1, 0))
    assert (result.status, result.body) == (Status.MALFORMED, b"an unknown operation")
    log.ok(commands.set_version(7))
    assert log.do(take).status is Status.INVALID


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("l", 0, 1, 1, [b""]), "1 to 10\\^12 tokens"),
        (("l", 10**12 + 1, 1, 1, [b""]), "1 to 10\\^12 tokens"),
        (("l", 1, 0, 1, [b""]), "a refill and a period"),
        (("l", 1, 1, 0, [b""]), "a refill and a period"),
        (("", 1, 1, 1, [b""]), "1 to 4095 bytes"),
        (("l", 1, 1, 1, []), "1 to 512 parts"),
        (("l", 1, 1, 1, [commands.from_bucket("k", [])] * 513), "1 to 512 parts"),
        (("l", 1, 1, 1, [commands.from_bucket("k" * 4095, [])]), "at most 4096 bytes"),
        (("l", 1, 1, 1, [commands.from_bucket("k", [1] * 257)]), "at most 256 costs"),
    ],
    ids=range(9),
)
def test_invalid_take_is_refused(arguments, message):
    with pytest.raises(InvalidArgument, match=message):
        commands.take(*arguments)


@given(
    st.sampled_from([1, 5, 100, 10**12]),
    st.sampled_from([1, 7, 10**12]),
    st.sampled_from([1000, SECOND, 86_400 * SECOND]),
    st.lists(st.tuples(st.sampled_from([0, 1e-6, 0.013, 1, 10**5]), st.floats(0, 1)), max_size=30),
)
def test_bucket_agrees_with_exact_arithmetic_and_errs_only_downward(burst, rate, period_us, steps):
    limiter, level = Limiter(), Fraction(burst)
    for number, (seconds, share) in enumerate(steps, 1):
        limiter.wait(seconds)
        level = min(level + Fraction(round(seconds * SECOND) * rate, period_us), burst)
        part = limiter.take(cost := max(int(share * burst), 1), burst=burst, rate=rate, period_us=period_us)
        assert cost <= level if part.taken else cost > level - Fraction(number, MILLION)
        level -= cost * part.taken


NUMBERS = st.sampled_from([0, 1, 12, 2**32, 2**63, 2**64 - 1])


@given(st.data())
def test_any_rows_and_numbers_give_all_members_the_same_state(data):
    first = Limiter()
    for key, count in (("l", 4), ("l/k", data.draw(st.sampled_from([0, 3, 4, 8, 12, 4 * 257, 4 * 258])))):
        numbers = (data.draw(st.lists(NUMBERS, min_size=12, max_size=12)) * 100)[:count]
        first.log.ok(commands.put(key, struct.pack(f"<{count}Q", *numbers)))
    second = Limiter()
    second.log = Driver(Store.restore([first.log.saved()]))
    second.leader = KeyDeadlines(second.log.store)
    fields = {name: data.draw(NUMBERS) for name in ("holder", "sequence", "kept", "spent", "spent_ago_us", "wanted")}
    cost = data.draw(NUMBERS)
    assert first.take(cost, **fields) == second.take(cost, **fields)
    assert first.log.saved() == second.log.saved()
    Store.restore([first.log.saved()])
