"""Builds the instances of one service, or of all, from changes of their keys. Does no I/O.

Several processes may have registered the same address. They count as one instance, which has the status of the
healthiest of them, and the tags, metadata and weight that were written last.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from quorate.mapping.follower import Changes
from quorate.services.instance import DRAINING, PASSING, Instance, decoded

__all__ = ["Directory"]

_HEALTH_RANK: Final = {PASSING: 0, DRAINING: 1}


class Directory:
    """Instances by service and address. ``service`` is None for all services."""

    def __init__(self, service: str | None) -> None:
        self._service = service
        self._entries: dict[tuple[str, str], dict[str, tuple[int, Instance]]] = {}
        self._instances: dict[tuple[str, str], Instance] = {}

    def apply(self, changes: Changes) -> None:
        """Apply changes of keys."""
        touched = set()
        for key, (value, revision) in changes.items():
            parts = key.decode(errors="replace").split("/")
            if len(parts) != (3 if self._service is None else 2):
                continue
            service = self._service or parts[0].replace("%2F", "/").replace("%25", "%")
            endpoint, process = (service, parts[-2]), parts[-1]
            instance = None if value is None else decoded(service, value)
            if instance is None:
                self._entries.get(endpoint, {}).pop(process, None)
            else:
                self._entries.setdefault(endpoint, {})[process] = (revision, instance)
            touched.add(endpoint)
        for endpoint in touched:
            self._merge(endpoint)

    def _merge(self, endpoint: tuple[str, str]) -> None:
        entries = self._entries.get(endpoint)
        if not entries:
            self._entries.pop(endpoint, None)
            self._instances.pop(endpoint, None)
            return
        if len(entries) == 1:
            ((_, instance),) = entries.values()
        else:
            _, last = max(entries.values(), key=lambda entry: entry[0])
            best = min((entry[1] for entry in entries.values()), key=lambda other: _HEALTH_RANK.get(other.status, 2))
            instance = replace(last, status=best.status, reason=best.reason)
        if (known := self._instances.get(endpoint)) is not None:
            instance = replace(instance, _requests=known._requests)  # keep counting the requests under way
        self._instances[endpoint] = instance

    def all(self) -> tuple[Instance, ...]:
        """Return the instances, sorted by service and address."""
        return tuple(
            sorted(self._instances.values(), key=lambda instance: (instance.service, instance.address, instance.port))
        )
