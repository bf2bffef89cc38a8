"""Warns if an app keeps too much state in ZooKeeper or Consul, where each search has to list a whole folder."""

from __future__ import annotations

import logging
from typing import Final, final

from quorate.api.aio_client import Client
from quorate.app.placement.table import Table
from quorate.errors import QuorateError

__all__ = ["SERVICES", "StoreSizeCheck"]

KEYS_MAX: Final = 2000
"""The number of keys in one folder above which the app gets a warning.

This equals the index rows of 2,000 ended runs; see ``python -m bench size --traffic``.
"""
SAMPLE_SECONDS: Final = 60.0
SECONDS_PER_KEY: Final = 0.005
"""The pause between samples grows by this much for each key, because counting keys also lists them."""
COUNT_SECONDS: Final = 60.0

SERVICES: Final = {"zookeeper": "ZooKeeper", "consul": "Consul"}
_CONTENTS: Final = {
    "search/": "index rows of runs and keys",
    "task-index/": "index rows of tasks",
    "timed/": "timers and messages",
    "reminders/": "reminders",
    "entries/": "steps, map items and other entries",
}
_LISTED_FOLDERS: Final = {"zookeeper": tuple(_CONTENTS), "consul": ("search/", "task-index/")}
"""For each service, the folders of an app that a read has to list in full.

In the other folders, Consul lists only the rows of one key or slot.
"""

_log = logging.getLogger("quorate.app")


@final
class StoreSizeCheck:
    """Counts the rows of an app whose state is in its coordination service. ``client`` is in the app's namespace."""

    def __init__(self, app: str, client: Client, table: Table) -> None:
        self.warning = ""
        self._app = app
        self._client = client
        self._table = table

    async def sample(self, worker: str) -> float:
        """Update ``warning``, and return the seconds until the next sample. Only the first worker by name samples."""
        service = self._client.capabilities.service
        folders = _LISTED_FOLDERS[service] if worker == min(self._table.workers, default="") else ()
        try:
            counts = [(await self._client.count(prefix=folder, timeout=COUNT_SECONDS), folder) for folder in folders]
        except QuorateError:  # health reports the outage
            return SAMPLE_SECONDS
        count, folder = max(counts, default=(0, ""))
        if count <= KEYS_MAX:
            self.warning = ""
            return SAMPLE_SECONDS
        has_warned = bool(self.warning)
        self.warning = (
            f"{SERVICES[service]} holds {count:,} {_CONTENTS[folder]}, and the app gets slower as they grow: stop all "
            f"workers, run `quorate app migrate {self._app} --to-store postgresql://USER@HOST/DATABASE`, and start "
            "them with that URL in QUORATE_APP_STORE"
        )
        if not has_warned:
            _log.warning("%s", self.warning)
        return max(SAMPLE_SECONDS, SECONDS_PER_KEY * count)
