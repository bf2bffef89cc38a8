"""What a relay stores between its rounds; see ``relay.py``. This module does no I/O."""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.app.core.records.head import Head

__all__ = ["RelayState"]


class RelayState(msgspec.Struct, frozen=True):
    """The state that a relay stores as the value of its singleton component."""

    settled: list[bytes | tuple[int, int]] = []
    """The ids of the rows that have already become runs or messages. The relay deletes them before it reads more
    rows."""
    is_sending: bool = False
    """Whether rows that are not in ``settled`` may have started runs. A relay clears this in a clean shutdown."""

    @staticmethod
    def of(head: Head) -> RelayState:
        """Decode the state in a relay's head."""
        state = _decode_state(head.value[0]) if head.value else []
        return RelayState(state) if isinstance(state, list) else state

    def encode(self) -> bytes:
        """Return the stored form. It is only the list ``settled``, unless the relay is sending."""
        return msgspec.msgpack.encode(self if self.is_sending else self.settled)


_decode_state: Final = msgspec.msgpack.Decoder(list[bytes | tuple[int, int]] | RelayState).decode
