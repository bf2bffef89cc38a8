"""The reference page has every event, result and setting, with the defaults of the code."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest

import quorate.raft
from quorate.raft import Event, RaftConfig

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
if not REFERENCE.exists():
    pytest.skip("the documents are not here: this is not a source tree", allow_module_level=True)
NAMES = set(re.findall(r"`(\w+)", (REFERENCE / "raft.md").read_text(encoding="utf-8")))
SETTINGS = dict(re.findall(r"^\| `(\w+)` \| ([^|]+) \|", (REFERENCE / "settings.md").read_text(encoding="utf-8"), re.M))


def shown(value: object) -> str:
    """Return a default in the form of the page."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) and value >= 10_000:
        for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
            if value % size == 0 and value != 65_536:
                return f"{value // size} {unit}"
        return f"{value:,}"
    return str(value)


def test_page_has_every_setting_with_its_default() -> None:
    defaults = {field.name: shown(field.default) for field in fields(RaftConfig)}
    assert {name: SETTINGS.get(name) for name in defaults} == defaults


def test_page_has_every_event() -> None:
    events = [thing for thing in vars(quorate.raft).values() if isinstance(thing, type) and issubclass(thing, Event)]
    names = {event.__name__ for event in events if event is not Event}
    assert len(names) == 17
    assert names <= NAMES


def test_page_has_every_status() -> None:
    from quorate.raft._raft import STATUS_NAMES

    assert set(STATUS_NAMES) <= NAMES
