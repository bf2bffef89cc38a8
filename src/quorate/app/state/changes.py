"""The changes that one commit makes to a key. Pure."""

from __future__ import annotations

from typing import Any, Final, TypeAlias, final

import msgspec

from quorate.app.state.head import Head
from quorate.app.state.messages import StoredMessage, message_name
from quorate.app.state.store import Address, Entry, Kind

__all__ = ["BUNDLE", "SWEEP_ERASED", "SWEEP_HEAD", "Changes", "Entries"]

Entries: TypeAlias = dict[tuple[Kind, bytes], Entry]

SWEEP_HEAD: Final = b"head"
SWEEP_ERASED: Final = b"erased"
"""The names of the entries that sweep a head, and an erased key. That of a cleared map is named after its prefix."""
BUNDLE: Final = b"reminders"
COUNTER_BYTES: Final = 96
"""More than the fields of a head take besides its value, results and generations."""


@final
class Changes:
    """Writes of one key that are stored together."""

    __slots__ = (
        "delivered", "entries", "fields", "generations", "incarnation", "is_write", "may_use_reserve", "messages",
    )  # fmt: skip

    def __init__(self, *entries: Entry, **fields: Any) -> None:
        self.entries: Entries = {(entry.kind, entry.name): entry for entry in entries} if entries else {}
        self.fields = fields
        """New values for fields of the head."""
        self.generations: dict[str, int] = {}
        self.messages: list[StoredMessage] = []
        self.delivered = 0
        self.may_use_reserve = False
        """Whether a full store should accept the changes although they delete nothing."""
        self.is_write = False
        """Whether a change of entries postpones the key's expiry. One of the value, and a message, always do."""
        self.incarnation = 0
        """The new incarnation, if the changes erase the key."""

    def __bool__(self) -> bool:
        return bool(self.fields or self.entries or self.messages)

    def add(self, entry: Entry) -> None:
        """Write or delete an entry."""
        self.entries[entry.kind, entry.name] = entry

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

    @property
    def is_deletion(self) -> bool:
        """Whether the changes remove data, and add nothing but the records of that."""
        if self.fields.get("value") or self.messages:
            return False
        if self.may_use_reserve:
            return True
        entries = self.entries.values()
        if any(entry.value is not None and entry.kind in ("item", "reminder") for entry in entries):
            return False
        return "value" in self.fields or any(entry.value is None or entry.kind == "sweep" for entry in entries)

    def growth(self) -> int:
        """Return at least the number of bytes by which the changes enlarge a head. They add at most one result."""
        parts = (self.fields.get("value"), self.fields.get("results", ())[-1:], self.generations)
        return len(msgspec.msgpack.encode((*parts, self.fields.get("indexed")))) + COUNTER_BYTES

    def apply(self, address: Address, head: Head) -> Head:
        """Return the new head, and add the entries that follow from it."""
        fields = self.fields
        if self.incarnation:
            head = self._apply_erase(head)
        if self.generations:
            fields["generations"] = {**(head.generations or {}), **self.generations}
        if self.messages or self.delivered:
            # A key starts counting at the time in microseconds. Receivers may remember the numbers of an earlier key
            # with this name, whose component was removed, and would take lower ones for duplicates.
            last = head.sent or (int(self.messages[0].sent_at * 1e6) if self.messages else 0)
            for sequence, message in enumerate(self.messages, last + 1):
                name = message_name(address, message, sequence, fields.get("series", head.series))
                self.add(Entry("message", name, message.encode(), 0.0))  # due at once, by any owner's clock
            fields["sent"] = last + len(self.messages)
            fields["unsent"] = head.unsent + len(self.messages) - self.delivered
        if not fields:
            return head
        head = msgspec.structs.replace(head, **fields)
        if not head.value and not head.has_sweep and head.expires:  # no later call may come to drop the results
            self.add(Entry("sweep", SWEEP_HEAD, b"", head.expires))
            head = msgspec.structs.replace(head, has_sweep=True)
        return head
