"""The state of a client's prefix in ZooKeeper, which all its sessions share."""

from __future__ import annotations

import logging
from typing import Final, final

from quorate.backends.zookeeper.limits import string_bytes
from quorate.backends.zookeeper.names import directory_of, generation_of
from quorate.errors import AccessDenied

__all__ = ["Namespace"]

_log = logging.getLogger("quorate.backends")


@final
class Namespace:
    """The nodes below a prefix. ``root`` is the path of its directory, or empty without a prefix.

    ``buffer_bytes`` is the servers' `jute.maxbuffer`.
    """

    def __init__(self, prefix: str, buffer_bytes: int) -> None:
        self.buffer_bytes: Final = buffer_bytes
        self.root: Final = directory_of(prefix.encode().split(b"/")[:-1])
        self.revision = 0  # the revision of this client's latest write
        self._has_warned = False
        self._has_warned_of_listing = False

    def generation(self, path: str) -> str:
        """Return the path of the generation node of a node."""
        return generation_of(self.root, path)

    def check_listing(self, path: str, names: list[str]) -> None:
        """Warn once of a listing above `jute.maxbuffer`. The servers and kazoo handle it, but Java clients do not."""
        if not self._has_warned_of_listing and sum(map(len, names)) + len(names) * string_bytes("") > self.buffer_bytes:
            self._has_warned_of_listing = True
            _log.warning(
                "the ZooKeeper node %s has %d children, so ranges are slow, and tools such as zkCli.sh need a larger "
                "jute.maxbuffer to list it; keep fewer keys or waiting tasks there",
                path,
                len(names),
            )

    def skip_protected(self, path: str, base: str) -> None:
        """Leave out a node that the user may not read, in a range in the directory ``base``, or raise AccessDenied.

        A range without one of its keys would be wrong, so only directories are left out, which may be another
        program's. Recipes must see all their nodes: a lock whose holder is left out would be granted again.
        """
        if path == base or path.endswith("=") or ".quorate" in base.split("/"):
            raise AccessDenied(f"ZooKeeper does not allow reading {path}: NoAuthError; check user and password")
        if not self._has_warned:
            self._has_warned = True
            _log.warning("ranges and watches leave out the directories that this user may not read, such as %s", path)
