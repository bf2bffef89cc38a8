"""The changes that one commit makes to a key. Pure."""

from __future__ import annotations

from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core._core import BaseChanges
from quorate.app.core.records.head import Head
from quorate.app.state.store import Entry, Kind

__all__ = ["BUNDLE", "SWEEP_ERASED", "SWEEP_HEAD", "Changes", "Entries"]

Entries: TypeAlias = dict[tuple[Kind, bytes], Entry]

SWEEP_HEAD: Final = b"head"
SWEEP_ERASED: Final = b"erased"
"""The names of the entries that sweep a head, and an erased key. A cleared map's sweep is named after its prefix."""
BUNDLE: Final = b"reminders"


@final
class Changes(BaseChanges):
    """Writes of one key that are stored together: its entries, and ``fields`` of its head."""

    __slots__ = ()

    def erase(self, head: Head) -> None:
        """Erase the key, and what these changes have written so far except messages; see ``erasure.py``."""
        generations = (*(head.generations or {}).values(), *self.generations.values())
        self.incarnation = max(head.incarnation, self.incarnation, *generations) + 1
        self.generations = {}
        self.entries = {name: entry for name, entry in self.entries.items() if entry.kind not in ("item", "reminder")}
        self.fields.update(schema=0, value=(), generations=None)
        self.add(Entry("bundle", BUNDLE, b"", 0.0))
        self.add(Entry("sweep", SWEEP_ERASED, b"", 0.0))

    def _apply_erase(self, head: Head) -> Head:
        """Return the head that the other changes apply to. New reminders wait until the old ones are deleted."""
        if reminders := [entry for entry in self.entries.values() if entry.kind == "reminder"]:
            self.entries = {name: entry for name, entry in self.entries.items() if entry.kind != "reminder"}
            self.add(Entry("bundle", BUNDLE, msgspec.msgpack.encode(reminders), 0.0))
        self.fields["results"] = tuple(
            result if result.incarnation == self.incarnation else result.without_contents()
            for result in self.fields.get("results", head.results)
        )
        return msgspec.structs.replace(
            head, generations=None, incarnation=self.incarnation, is_erasing=True, has_bundle=True
        )

    def _add_sweep(self, head: Head) -> Head:
        """Add a sweep for the results in a head without a value, because no later call may come to drop them."""
        if not head.expires:
            return head
        self.add(Entry("sweep", SWEEP_HEAD, b"", head.expires))
        return msgspec.structs.replace(head, has_sweep=True)
