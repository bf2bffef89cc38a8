"""The bulletin of a node: what its Python code tells other nodes and operators, as JSON with one key per topic.

The native loop serves it (`bulletin.pxi`), also without a leader, and also while the node refuses clients.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, final

from quorate.engine.addresses import Address
from quorate.engine.slot import Turn
from quorate.errors import ConfigError
from quorate.node.cluster.joining import BULLETIN_LABEL, Welcome, exchange
from quorate.node.cluster.membership import REQUEST_MEMBERS

if TYPE_CHECKING:
    from quorate.engine._engine import Secret
    from quorate.node._node import NodeRun

__all__ = ["Bulletin", "Topics", "read_bulletin"]

Topics = Mapping[str, Any]

QUESTION: Final = bytes([32])
"""The body of REQUEST_MEMBERS that asks for the bulletin. A message may follow."""
MARK: Final = b"QBUL"
REFUSAL_BYTES_MAX: Final = 255


@final
class Bulletin:
    """The topics of one node. Any thread may post."""

    def __init__(self) -> None:
        self.topics: dict[str, Any] = {}
        self._refusal = ""
        self._run: NodeRun | None = None
        self._turn = Turn()

    def post(self, topic: str, value: Any) -> None:
        """Replace what the node says about a topic. None removes the topic."""
        with self._turn.taken():
            self.topics = {name: said for name, said in {**self.topics, topic: value}.items() if said is not None}
            self._publish()

    def refuse_clients(self, reason: str) -> None:
        """Send new clients to other nodes, and tell them why. An empty reason admits them again."""
        with self._turn.taken():
            self._refusal = reason
            self._publish()

    def attach(self, run: NodeRun) -> None:
        """Let a new run of the node serve this bulletin."""
        with self._turn.taken():
            self._run = run
            self._publish()

    def _publish(self) -> None:
        if self._run is not None:
            refusal = self._refusal.encode()[:REFUSAL_BYTES_MAX].decode(errors="ignore")
            self._run.post(json.dumps(self.topics).encode(), refusal.encode())


def read_bulletin(
    address: Address, secret: Secret | None, seconds: float, message: bytes = b""
) -> tuple[Welcome, dict[str, Any]]:
    """Return the welcome of a node and its topics. A node that refuses the question has none.

    A ``message`` is left for the node's Python code, and needs the rights of an operator. Raises ConfigError,
    AccessDenied or OSError.
    """
    welcome, result = exchange(address, secret, REQUEST_MEMBERS, QUESTION + message, seconds, BULLETIN_LABEL)
    if result is None or not result.startswith(MARK):
        return welcome, {}
    try:
        topics = json.loads(result[len(MARK) :])
    except ValueError, RecursionError:
        topics = None
    if not isinstance(topics, dict):
        raise ConfigError("damaged answer")
    return welcome, topics
