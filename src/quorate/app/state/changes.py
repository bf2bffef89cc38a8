"""The changes that one commit makes to a key. Pure."""

from __future__ import annotations

from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core._core import BaseChanges
from quorate.app.state.head import Head
from quorate.app.state.messages import message_name
from quorate.app.state.store import Address, Entry, Kind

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

    def remove_message(self, name: bytes) -> None:
        """Take a message out of the outbox, which must contain it."""
        self.add(Entry("message", name, None))
        self.delivered += 1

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

    def _apply_messages(self, address: Address, head: Head) -> None:
        fields = self.fields
        # A key starts counting at the time in microseconds. Receivers may remember the numbers of an earlier key
        # with this name, whose component was removed, and would take lower ones for duplicates.
        last = head.sent or (int(self.messages[0].sent_at * 1e6) if self.messages else 0)
        for sequence, message in enumerate(self.messages, last + 1):
            name = message_name(address, message, sequence, fields.get("series", head.series))
            self.add(Entry("message", name, message.encode(), 0.0))  # due at once, by any owner's clock
        fields["sent"] = last + len(self.messages)
        fields["unsent"] = head.unsent + len(self.messages) - self.delivered

    def _add_sweep(self, head: Head) -> Head:
        """Add a sweep for the results in a head without a value, because no later call may come to drop them."""
        if not head.expires:
            return head
        self.add(Entry("sweep", SWEEP_HEAD, b"", head.expires))
        return msgspec.structs.replace(head, has_sweep=True)
