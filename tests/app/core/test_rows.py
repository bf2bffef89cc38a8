"""The compiled names of rows are those that earlier releases have stored."""

import enum
import random
from typing import get_args
from urllib.parse import quote

import pytest

from quorate.app.core._core import entry_row
from quorate.app.state.store import TIMED, Address, Kind


class Names(str, enum.Enum):  # noqa: UP042  # its str() differs from its value
    CELL = "Cell"


class Key(bytes):
    pass


def stored_name(address, kind, name):
    component, key = address.component, address.key
    slot = address.slot if isinstance(address.slot, int) else quote(address.slot, safe="")
    if kind == "index":
        return b"search/%b/%b%b" % (component.encode(), name, key)
    if kind == "reminder":
        return f"reminders/{component}/{slot}/{quote(name, safe='')}/".encode() + key
    folder = f"timed/{component}/{slot}" if kind in TIMED else f"entries/{component}"
    return f"{folder}/{kind}/{quote(key, safe='')}/".encode() + name


@pytest.mark.parametrize("kind", get_args(Kind))
def test_row_has_the_name_of_earlier_releases(kind):
    dice = random.Random(1)
    for _ in range(300):
        key, name = dice.choices([b"", b"a/b", bytes(range(256)), dice.randbytes(9)], k=2)
        component, slot = dice.choice(["Cart", "Grüße"]), dice.choice([0, 255, "rack 1/ö", Names.CELL])
        address = Address(component, slot, dice.choice([bytes, Key])(key))
        assert entry_row(address, kind, Key(name), b"app/") == b"app/" + stored_name(address, kind, name)
