"""The workers of a torture run follow the members of its cluster."""

from __future__ import annotations

import contextlib

import pytest

import quorate
from quorate.testing.torture.cluster import Cluster
from quorate.testing.torture.faults import FaultInjector
from quorate.testing.torture.proxy import Network
from quorate.testing.torture.record import Record
from quorate.testing.torture.schedule import PlannedFault
from quorate.testing.torture.workers import START_SECONDS, Workers


@pytest.mark.slow
def test_restarted_worker_joins_after_all_first_members_were_replaced(tmp_path):
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        network = enter(Network(1, enter((tmp_path / "network.log").open("wb"))))
        cluster = enter(Cluster(3, tmp_path, network, environment={}))
        cluster.start()
        workers = enter(Workers(cluster.url, tmp_path))
        injector = FaultInjector(cluster, enter(quorate.connect(cluster.url, timeout=60)), Record(None, {}), workers)
        for victim in list(cluster.nodes.values()):
            injector.membership(PlannedFault(1, 0.0, 0.0, "membership", "any", 0.0, {}), victim)
        child = workers.children[0]
        workers.disturb(child, "kill")()
        assert child.reply(START_SECONDS) == {"running": True}
