"""The note that tells operators why the snapshots of an object are held back. Only a replica knows the reason.

All notes share one prefix outside every namespace, so that ``quorate status`` finds them by one read. A replica that
may not write there uses that prefix inside its namespace. A note counts until the object gets another snapshot.
"""

from __future__ import annotations

import contextlib
import json
from typing import Final, NamedTuple, final
from urllib.parse import unquote_to_bytes

from quorate.client.flow import Flow
from quorate.client.keys import prefix_end
from quorate.errors import AccessDenied, InvalidArgument
from quorate.recipes.context import RecipeContext
from quorate.replicated.records import OBJECT, SNAPSHOT
from quorate.replicated.storage import Context, checksum_of
from quorate.store import commands

__all__ = ["Hold", "HoldNote", "read_holds"]

HOLDS: Final = b".quorate/held/"
OBJECTS: Final = b".quorate/replicated/"
REASON_CHARACTERS_MAX: Final = 1000
HOLDS_MAX: Final = 100
"""How many notes are read from each prefix."""


class Hold(NamedTuple):
    """An object whose log keeps growing."""

    namespace: str
    name: str
    reason: str


@final
class HoldNote:
    """Writes and removes the note of the object whose keys begin with ``home``."""

    def __init__(self, context: Context, home: bytes, timeout: float) -> None:
        self._context = context
        self._home = home
        self._timeout = timeout
        self._keys = [prefix + home for prefix in _prefixes(context)]

    def write(self, reason: str) -> Flow[None]:
        """Store a reason, if necessary in the reserve of a full store."""
        progress = yield from _progress(self._context, self._home, self._timeout)
        note = json.dumps({"reason": reason[:REASON_CHARACTERS_MAX], "progress": progress}).encode()
        for key in self._keys if progress else ():
            with contextlib.suppress(AccessDenied, InvalidArgument):  # a long name may not fit behind the prefix
                yield from self._context.transact([], [commands.do_put(key, note)], [], self._timeout, reserve=True)
                return

    def remove(self) -> Flow[None]:
        """Delete the note, if there is one."""
        for key in self._keys:
            with contextlib.suppress(AccessDenied, InvalidArgument):
                if (yield from self._context.backend.get(key, False, self._timeout)) is not None:
                    yield from self._context.transact([], [commands.do_delete(key)], [], self._timeout, reserve=True)


def read_holds(context: RecipeContext, timeout: float) -> Flow[list[Hold]]:
    """Return the objects whose snapshots are held back, as far as the client may read them."""
    holds: dict[bytes, Hold] = {}
    for prefix in _prefixes(context):
        with contextlib.suppress(AccessDenied):
            start = prefix + context.prefix
            page = yield from context.backend.range(start, prefix_end(start), HOLDS_MAX, False, timeout)
            for row in page.rows:
                home = row.key.removeprefix(prefix)
                namespace, _, escaped = home.removesuffix(b"/").rpartition(OBJECTS)
                with contextlib.suppress(ValueError, TypeError, KeyError):  # another program has written the key
                    note = json.loads(row.value)
                    if note["progress"] == (yield from _progress(context, home, timeout)):
                        holds[home] = Hold(_text(namespace), _text(unquote_to_bytes(escaped)), str(note["reason"]))
    return list(holds.values())


def _prefixes(context: RecipeContext) -> list[bytes]:
    return [HOLDS, context.prefix + HOLDS] if context.prefix else [HOLDS]


def _progress(context: RecipeContext, home: bytes, timeout: float) -> Flow[str]:
    """Return a text that changes with each snapshot of an object, or "" if it was deleted.

    A replica may stop before it has removed the note. Revisions would not do, because a restore changes them.
    """
    if (identity := (yield from context.backend.get(home + OBJECT, False, timeout))) is None:
        return ""
    snapshot = yield from context.backend.get(home + SNAPSHOT, False, timeout)
    return checksum_of(identity.value + (b"" if snapshot is None else snapshot.value))


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
