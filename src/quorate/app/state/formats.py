"""The interface through which stored state learns its app's formats. ``placement/formats.py`` implements it."""

from __future__ import annotations

from typing import Protocol

from quorate.app.state.store import Address

__all__ = ["Formats"]


class Formats(Protocol):
    """The features that are enabled in an app, so that no worker can misread them."""

    @property
    def is_newest(self) -> bool:
        """Whether heads of format 3 may be written."""

    @property
    def is_finalized(self) -> bool:
        """Whether the app has given up the way back to Quorate 0.3, so that format 4 may be written."""

    @property
    def releases_receipts(self) -> bool:
        """Whether messages name their senders, and receipts are deleted."""

    @property
    def is_ready_for_messages(self) -> bool:
        """Whether a message can be stored without :meth:`prepare_message` and :meth:`require`."""

    def locate(self, address: Address) -> Address:
        """Return a stored address with its current slot."""

    async def require(self, feature: str, format: int = 2) -> None:
        """Enable a feature that workers of a lower format would misread, or raise Unsupported."""

    async def require_finalized(self, feature: str) -> None:
        """Return if the app is finalized, and otherwise raise Unsupported with the command that finalizes it."""

    async def release_receipts(self) -> None:
        """Keep older workers out, and let all workers release receipts. Raises Unsupported while an older one runs."""

    async def prepare_message(self) -> None:
        """Decide whether a new app releases receipts. This precedes its first message."""
