"""One change reaches the settings at once, at a cost of its own, and old values stay as they were."""

import random
import sys
import tracemalloc
from dataclasses import dataclass, field

import pytest

from quorate.errors import ConfigError, InvalidArgument, Rejected, RequestTimeout
from quorate.mapping.follower import KeyChange
from quorate.mapping.shapes import shape_of
from quorate.mapping.table import SettingsTable


@dataclass
class Plan:
    rate: int = 1
    burst: int = 2


@dataclass
class Settings:
    rate: int = 0
    flags: dict[str, int] = field(default_factory=dict)


def test_wait_for_returns_when_the_settings_have_the_write(client):
    with client.mapping("config/") as settings:
        for number in range(30):
            revision = client.put("config/rate", b"%d" % number)
            settings.wait_for(revision)
            assert (settings.value, settings.revision >= revision) == ({"rate": number}, True)
        settings.wait_for(other := client.put("other", b""))
        assert settings.revision >= other
        assert 0 <= settings.age < 60
        with pytest.raises(RequestTimeout, match="not reached revision"):
            settings.wait_for(other + 10**12, timeout=0.05)
        with pytest.raises(InvalidArgument, match="revision"):
            settings.wait_for(None)
    with pytest.raises(Rejected, match="closed"):
        settings.wait_for(other + 10**12)


def costs_of_a_change(type, key, count):
    """Return the Python calls and the peak memory of a change."""
    table = SettingsTable("", shape_of(type))
    table.apply({key % number: KeyChange(b"0", 1) for number in range(count)})
    for value in (b"1", b"2"):
        table.apply({key % 0: KeyChange(value, 2)})
    calls = []
    tracemalloc.start()
    sys.setprofile(lambda *event: calls.append(None))
    try:
        table.apply({key % 0: KeyChange(b"3", 3), key % 1: KeyChange(None, 3)})
        return len(calls), tracemalloc.get_traced_memory()[1]
    finally:
        sys.setprofile(None)
        tracemalloc.stop()


@pytest.mark.parametrize(("type", "key"), [(None, b"%d"), (dict[str, int], b"%d"), (dict[str, Plan], b"%d/rate")])
def test_change_costs_the_same_in_a_large_dictionary(type, key):
    few_calls, few_bytes = costs_of_a_change(type, key, 10)
    calls, peak_bytes = min(costs_of_a_change(type, key, 2000) for _ in range(3))  # other threads allocate too
    assert calls <= few_calls
    assert peak_bytes < few_bytes + 10_000


def test_change_in_a_field_runs_no_python_for_its_other_entries():
    assert costs_of_a_change(Settings, b"flags/%d", 2000)[0] <= costs_of_a_change(Settings, b"flags/%d", 10)[0]


@pytest.mark.parametrize(
    ("type", "keys"),
    [
        (None, ["a", "b", "c/d"]),
        (dict[int, int], ["1", "2", "3"]),
        (dict[str, Plan], ["a/rate", "a/burst", "b/rate"]),
        (Settings, ["rate", "flags/a", "flags/b", "flags/c"]),
    ],
)
def test_changes_give_what_a_fresh_read_gives_and_kept_values_never_change(type, keys):
    rng, table, stored, kept = random.Random(1), SettingsTable("", shape_of(type)), {}, []
    table.apply({})
    for revision in range(1, 400):
        changes = {key.encode(): KeyChange(rng.choice([None, b"1", b"2"]), revision) for key in rng.sample(keys, 2)}
        table.apply(changes)
        stored |= changes
        (fresh := SettingsTable("", shape_of(type))).apply(stored)
        assert table.value == fresh.value
        if rng.random() < 0.2:
            kept.append((table.value, fresh.value))
    assert all(value == then for value, then in kept)


def test_failed_change_leaves_a_dictionary_as_it_was():
    shape = shape_of(dict[int, int])
    shape.change("", {"1": 1})
    with pytest.raises(ConfigError):
        shape.change("", {"2": 2, "not a number": 3})
    assert shape.change("", {"4": 4}) == {1: 1, 4: 4}
