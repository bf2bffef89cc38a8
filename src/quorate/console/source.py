"""Where the console reads the state of an app."""

from __future__ import annotations

from typing import NamedTuple

from quorate.app.admin.connection import Admin
from quorate.app.stores.binding import CLUSTER

__all__ = ["Source"]


class Source(NamedTuple):
    """The connection to an app, and the ``url`` of ``--store``."""

    admin: Admin
    url: str

    @property
    def store(self) -> str:
        """The store to open. One console shows many apps, so the URL is used only for one that no worker can read."""
        return CLUSTER if self.admin.table.workers else self.url
