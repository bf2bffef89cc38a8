"""The ship of Theseus: one node after the other is lost for good, and the cluster must remain the same one.

The other faults need fixed members behind a proxy, so this one has a run of its own.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Iterator
from typing import Any, Final, final

from quorate.errors import QuorateError
from quorate.testing.torture import host
from quorate.testing.torture.faults import READY_SECONDS, FaultInjector
from quorate.testing.torture.load import Report
from quorate.testing.torture.peer_cluster import SIZE, PeerCluster
from quorate.testing.torture.record import Record
from quorate.testing.torture.runner import Options, Run, begin_run
from quorate.testing.torture.schedule import THESEUS

__all__ = ["DESCRIPTION", "node_counts", "run"]

NODES_MAX: Final = 9
DESCRIPTION: Final = f"one of {SIZE} to {NODES_MAX} nodes with peers loses its disk, name and address (only by itself)"
LEASE_SECONDS: Final = 30.0


def run(options: Options, report: Report = lambda event, fields: None) -> list[dict[str, Any]]:
    """See :func:`quorate.testing.torture.runner.run`."""
    with contextlib.ExitStack() as stack:
        record, directory, _, workloads = begin_run(stack, options, (THESEUS,))
        name = stack.enter_context(host.private_name(directory))
        if name is None:
            record.add("instead", kind=THESEUS, reason="a hosts file cannot be mounted here; using lists of addresses")
        cluster = PeerCluster(options.nodes, directory, name, options.seed)
        stack.enter_context(cluster)
        cluster.start()
        TheseusRun(options, record, cluster, report).run(stack, workloads)
        return record.events


def node_counts(seed: int, count: int) -> Iterator[int]:
    """Yield the number of nodes after each replacement. It mostly drifts, and sometimes jumps.

    >>> sorted(set(itertools.islice(node_counts(1, 3), 100)))
    [3, 4, 5, 6, 7, 8, 9]
    """
    rng = random.Random(f"{seed}/counts")
    while True:
        reach = NODES_MAX if rng.random() < 0.15 else 1
        count = rng.randint(max(count - reach, SIZE), min(count + reach, NODES_MAX))
        yield count


@final
class TheseusRun(Run):
    """Replaces the next node as soon as the cluster has got over the last loss."""

    cluster: PeerCluster

    def __init__(self, options: Options, record: Record, cluster: PeerCluster, report: Report) -> None:
        super().__init__(options, record, cluster, (), report)
        self._random = random.Random(f"{options.seed}/victims")

    def cause_faults(self, injector: FaultInjector) -> None:
        """Replace nodes while clients hold locks. The first failure ends that, because the majority may be at risk."""
        from quorate.api.connect import connect

        urls = {"theseus/members": self.cluster.url}
        if self.cluster.name is not None:  # this client ignores the list of members, so it must look the name up again
            urls["theseus/name"] = f"{self.cluster.url}?follow=no"
        try:
            with contextlib.ExitStack() as stack:
                holders = []
                for name, url in urls.items():
                    client = stack.enter_context(connect(url, timeout=READY_SECONDS))
                    holders.append((client, name, stack.enter_context(client.lock(name, lease=LEASE_SECONDS)).token))
                for number, count in enumerate(self._counts()):
                    self._replace(injector, number, count)
                    for client, name, token in holders:
                        client.put(f"{name}/guarded", b"%d" % number, if_fence=(name, token))
        except QuorateError as error:
            logs = {node.name: node.log_tail() for node in self.cluster.nodes.values()}
            self.record.add_error(THESEUS, error, log=logs)

    def _counts(self) -> Iterator[int]:
        counts = node_counts(self.options.seed, self.options.nodes)
        if self.options.replacements is not None:
            return itertools.islice(counts, self.options.replacements)
        end = self.record.now + self.options.seconds
        return itertools.takewhile(lambda _: self.record.now < end, counts)

    def _replace(self, injector: FaultInjector, number: int, count: int) -> None:
        """Replace a random node, and scale to ``count`` nodes."""
        cluster = self.cluster
        injector.check_nodes()
        victim = self._random.choice(list(cluster.nodes.values()))
        self.record.add("fault", number=number, kind=THESEUS, node=victim.name, planned=0.0, details={"nodes": count})
        self.report("fault", {"kind": THESEUS})
        self.report("turn", {"seconds": self.record.now, "operations": self.record.acknowledged})
        cluster.lose(victim)
        cluster.grow(max(count - len(cluster.nodes), 1))
        self.watch_nodes()
        cluster.settle(injector.client, READY_SECONDS)
        cluster.shrink(self._random.sample(list(cluster.nodes.values()), len(cluster.nodes) - count))
        cluster.settle(injector.client, READY_SECONDS)
        self.record.add("healed", number=number, kind=THESEUS)
        self.report("healed", {"kind": THESEUS})

    def end_faults(self, injector: FaultInjector) -> None:
        """Only wait, because this cluster must heal by itself."""
        self.cluster.wait_ready(READY_SECONDS)
