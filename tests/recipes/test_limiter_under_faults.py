"""The laws of the limiter in simulated time, and planted bugs that show that the judge notices their breach."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from quorate.backends.reply import Reply
from quorate.recipes import refills
from quorate.recipes._buckets import Buckets
from quorate.store import commands
from recipes import limiter_world
from recipes.limiter_world import simulate
from recipes.request_world import LawBroken


def test_laws_hold_under_crashes_pauses_outages_elections_and_drift() -> None:
    seen = sum(map(simulate, range(5)), Counter())
    assert seen.keys() == {
        "election",
        "hit while cut off",
        "local hit",
        "local refusal",
        "refusal near the limit",
        "tokens beside an emptied bucket",
        "waiting hit",
    }


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 1800, 100))
def test_laws_hold_with_many_seeds(first: int) -> None:
    for seed in range(first, first + 100):
        simulate(seed, 5000)


def expect_breach(message: str, **options: Any) -> None:
    with pytest.raises(LawBroken, match=message):
        any(not simulate(seed, **options) for seed in range(0, 200, 5))


def change_parts(monkeypatch: pytest.MonkeyPatch, position: int, change: Any) -> None:
    from_bucket = commands.from_bucket

    def changed(*arguments: Any) -> bytes:
        return from_bucket(*(change(value) if at == position else value for at, value in enumerate(arguments)))

    monkeypatch.setattr(commands, "from_bucket", changed)


def test_spent_tokens_that_are_not_reported_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    change_parts(monkeypatch, 5, lambda spent: 0)
    expect_breach("law 1")


def test_held_tokens_that_the_store_does_not_count_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    change_parts(monkeypatch, 8, lambda hold_ms: 0)  # they count as spent when they are taken, and the bucket refills
    monkeypatch.setattr(limiter_world.LimiterWorld, "judge_state", lambda self: None)
    expect_breach("law 1")


def test_clock_that_drifts_beyond_the_margin_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limiter_world.LimiterWorld, "judge_state", lambda self: None)
    monkeypatch.setattr(limiter_world, "REST_SECONDS", 2000.0)
    expect_breach("law 1", steps=0, drift=0.8)


def test_leaders_that_trust_each_others_clocks_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limiter_world.Leader, "stamp", lambda self, take: self.deadlines.stamp(take, 1, self.now_us()))
    expect_breach("law 1")


def test_process_that_does_not_follow_resets_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refills.Refills, "_follow_resets", lambda self, revision: (step for step in ()))
    with pytest.raises(LawBroken, match="law 3: a reset"):
        simulate(2, steps=0)


def test_flood_of_distinct_keys_takes_bounded_memory() -> None:
    buckets = Buckets(1.0, 100, 0, lambda seconds, number: None, lambda: 1.0)
    holding = bytes(1) + (1).to_bytes(2, "little") + (5).to_bytes(8, "little") + bytes(8)
    reply = Reply[None]()
    buckets.wait("first", 1, reply)  # keeps the turn, so that the others are sent together
    buckets.answered(bytes(19))
    for first in range(0, 125_000, 500):
        for key in range(first, first + 500):
            buckets.wait(key, 1, reply)
            buckets.hit(key, 1)  # a second hit makes the key worth holding tokens for
        wanted = [arguments[7] for arguments in buckets.next_request(reply)]
        buckets.answered(b"".join(holding if tokens else bytes(19) for tokens in wanted))
    assert len(buckets) <= 101_000
    assert 49_000 < sum(bool(buckets.held(key)) for key in range(125_000)) <= 50_500
