"""The laws of the cache in simulated time, and planted bugs that show that the judge notices their breach."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from quorate.recipes import invalidations
from quorate.recipes.cache_lease import CacheLease
from recipes.cache_world import simulate
from recipes.request_world import LawBroken


def test_laws_hold_under_crashes_pauses_outages_and_drift() -> None:
    seen = sum(map(simulate, range(6)), Counter())
    assert seen.keys() == {
        "hit",
        "hit while cut off",
        "invalidation",
        "load without a lease",
        "missed event",
        "repeated load",
        "wait for a lease",
    }


@pytest.mark.slow
@pytest.mark.parametrize("first", range(1000, 1800, 100))
def test_laws_hold_with_many_seeds(first: int) -> None:
    for seed in range(first, first + 100):
        simulate(seed, 6000)


def expect_breach(message: str, seeds: range = range(200), **options: Any) -> None:
    with pytest.raises(LawBroken, match=message):
        any(not simulate(seed, **options) for seed in seeds)


def test_invalidation_that_waits_for_nobody_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invalidations, "confirmed_revisions", lambda value: (2**63,) * 16)
    expect_breach("law 1")


def test_running_load_that_survives_an_invalidation_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    class OnlyValues:
        """Drops a key only if it has a value, as a cache that is built by hand does."""

        def __init__(self, entries: Any) -> None:
            self._entries = entries

        def drop(self, keys: list[bytes]) -> None:
            spellings = {b"1": 1, b"2": 2, b"three": "three", b"four": b"four"}
            self._entries.drop([key for key in keys if self._entries.hit(spellings[key])])

        def __getattr__(self, name: str) -> Any:
            return getattr(self._entries, name)

    begin = CacheLease.__init__
    monkeypatch.setattr(
        CacheLease, "__init__", lambda self, name, entries, *rest: begin(self, name, OnlyValues(entries), *rest)
    )
    expect_breach("law 1")


def test_missed_invalidation_that_goes_unnoticed_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = CacheLease._apply

    def trusting_apply(self: CacheLease, slot: int, revision: int, value: bytes) -> bool:
        self.revisions[slot] = invalidations.Invalidation.decode(value).previous
        apply(self, slot, revision, value)
        return True

    monkeypatch.setattr(CacheLease, "_apply", trusting_apply)
    expect_breach("law 1", range(1, 30, 3), steps=0)


def test_clock_that_drifts_beyond_the_margin_is_caught() -> None:
    expect_breach("law [12]", drift=0.6)
