"""The state of a client's prefix in ZooKeeper, which all its sessions share."""

from __future__ import annotations

import logging
from typing import Final, final

from quorate.backends.zookeeper.names import directory_of, generation_of
from quorate.errors import AccessDenied

__all__ = ["Namespace"]

_log = logging.getLogger("quorate.backends")


@final
class Namespace:
    """The nodes below a prefix. ``root`` is the path of its directory, or empty without a prefix."""

    def __init__(self, prefix: str) -> None:
        self.root: Final = directory_of(prefix.encode().split(b"/")[:-1])
        self.revision = 0  # the revision of this client's latest write
        self._has_warned = False

    def generation(self, path: str) -> str:
        """Return the path of the generation node of a node."""
        return generation_of(self.root, path)

    def skip_protected(self, path: str, base: str) -> None:
        """Leave out a node that the user may not read, in a range in the directory ``base``, or raise AccessDenied.

        Recipes must see all their nodes: a lock whose holder is left out would be granted again.
        """
        if path == base or ".quorate" in base.split("/"):
            raise AccessDenied(f"ZooKeeper does not allow reading {path}: NoAuthError; check user and password")
        if not self._has_warned:
            self._has_warned = True
            _log.warning("ranges and watches leave out the nodes that this user may not read, such as %s", path)
