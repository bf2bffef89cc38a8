"""A cluster whose nodes have the setting ``peers``. Only processes are started and ended: nobody changes the members.

All nodes have the same port, each at its own loopback address, as containers do. There is no proxy between them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import ipaddress
import itertools
import random
import time
from pathlib import Path
from typing import Any, Final, final

from quorate.errors import NoQuorum, QuorateError
from quorate.node.autopilot.spread import voter_count
from quorate.testing.processes import reserve_port
from quorate.testing.torture import host
from quorate.testing.torture.cluster import START_SECONDS, Cluster, ClusterNode

__all__ = ["SIZE", "PeerCluster"]

SIZE: Final = 3
REPLACE_AFTER_SECONDS: Final = 1.5
REUSE_CHANCE: Final = 0.25
"""How often a new node gets the address of a former one."""
FIRST_HOST: Final = ipaddress.IPv4Address("127.0.0.2")


@final
class PeerCluster(Cluster):
    """Nodes that find each other through ``name``. Without one, each gets the addresses that exist at its start."""

    def __init__(self, count: int, directory: Path, name: host.HostName | None, seed: int) -> None:
        self.name: Final = name
        self._reserved = reserve_port()
        self._port = self._reserved.getsockname()[1]
        self._random = random.Random(f"{seed}/addresses")
        self._new_addresses = (f"{FIRST_HOST + number}:{self._port}" for number in itertools.count())
        self._free_addresses: list[str] = []
        # Without this variable, some systems return only the first address of a name in the hosts file.
        super().__init__(count, directory, None, environment={"RESOLV_MULTI": "on"})
        # Up to nine nodes share this machine with processes that are starting.
        self._config = dataclasses.replace(self._config, election_timeout_min_ms=400, election_timeout_max_ms=700)
        self._publish_addresses()

    def _make_node(self, id: int | None = None) -> ClusterNode:
        node = super()._make_node(id)
        # The last address is that of the node which this one replaces.
        if len(self._free_addresses) > 1 and self._random.random() < REUSE_CHANCE:
            address = self._free_addresses.pop(self._random.randrange(len(self._free_addresses) - 1))
        else:
            address = next(self._new_addresses)
        node.own_address = node.proxy_address = address
        return node

    def _membership(self, node: ClusterNode) -> dict[str, Any]:
        return {"peers": self.url.removeprefix("quorate://"), "size": SIZE, "replace_after": REPLACE_AFTER_SECONDS}

    def _publish_addresses(self) -> None:
        if self.name is not None:
            self.name.point_to(node.own_address.partition(":")[0] for node in self.nodes.values())

    @property
    def url(self) -> str:
        """The address of the cluster for clients."""
        return super().url if self.name is None else f"quorate://{self.name.TEXT}:{self._port}"

    def grow(self, count: int) -> None:
        """Start so many empty nodes."""
        nodes = [self._make_node() for _ in range(count)]
        self.nodes.update((node.name, node) for node in nodes)
        self._publish_addresses()
        for node in nodes:
            self.start_node(node)
        for node in nodes:
            node.child.reply(START_SECONDS)

    def shrink(self, nodes: list[ClusterNode]) -> None:
        """Stop these nodes in order, all at once, and delete their data."""
        for node in nodes:
            node.child.close_input()
        for node in nodes:
            node.child.stop()
            self.lose(node)

    def lose(self, node: ClusterNode) -> None:
        """Kill a node, and take away its data and its address."""
        self._delete(self.nodes.pop(node.name))
        self._free_addresses.append(node.own_address)
        self._publish_addresses()

    def settle(self, client: Any, seconds: float) -> None:
        """Wait until all nodes are ready, enough of them are voters, and no lost node is. Raises NoQuorum otherwise."""
        self.wait_ready(seconds)
        deadline = time.monotonic() + seconds
        voters: set[str] = set()
        while time.monotonic() < deadline:
            with contextlib.suppress(QuorateError):
                voters = {member.name for member in client.members() if member.voter}
                if voters <= self.nodes.keys() and len(voters) >= voter_count(len(self.nodes), SIZE):
                    return
            time.sleep(0.1)
        raise NoQuorum(f"after {seconds:g} s the voters are {sorted(voters)}, but the nodes are {sorted(self.nodes)}")

    def stop(self) -> None:
        """Kill all nodes. If they stopped in order, they would leave one by one, and end with different logs."""
        for node in self.nodes.values():
            node.child.stop(kill=True)

    def close(self) -> None:
        """End every process and free the port."""
        super().close()
        self._reserved.close()
