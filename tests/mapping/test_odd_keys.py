"""The marker of a folder sets nothing, and no single value ends the updates of a mapping."""

from dataclasses import dataclass, field
from decimal import Decimal

import pytest

from polling import until
from quorate.mapping.shapes import shape_of
from quorate.mapping.versions import DELETED


@dataclass
class Settings:
    limits: dict[str, int] = field(default_factory=dict)
    groups: dict[str, dict[str, str]] = field(default_factory=dict)
    price: Decimal = Decimal(1)
    workers: int = 1

    def __post_init__(self):
        assert self.workers > 0


def test_marker_of_a_folder_sets_nothing(client):
    for folder in ("", "limits/", "groups/", "groups/empty/"):
        client.put(f"config/{folder}", b"")
    client.put("config/limits/a", b"1")
    with client.mapping("config/", type=Settings) as typed, client.mapping("config/") as plain:
        assert (typed.value, plain.value) == (Settings({"a": 1}), {"limits/a": 1})
        client.put("config/limits/more/", b"")
        client.put("config/limits/b", b"2")
        until(lambda: typed.value == Settings({"a": 1, "b": 2}))
        assert not typed.errors


@pytest.mark.parametrize(("key", "value"), [("workers", "0"), ("price", "sNaN"), ("price", f"[1e{30 * '9'}]")])
def test_updates_continue_after_a_value_that_raises(threads, key, value):
    with threads.mapping("config/", type=Settings) as settings:
        threads.put(f"config/{key}", value.encode())
        until(lambda: f"config/{key}" in settings.errors)
        threads.put("config/limits/a", b"1")
        until(lambda: settings.value == Settings({"a": 1}))


def test_deleted_keys_are_forgotten():
    shape = shape_of(Settings)
    for number in range(1000):
        shape.change("config/", {f"limits/{number - 1}": DELETED, f"limits/{number}": 1})
    assert len(shape._field_cache) < 300
