"""Take all nodes of a cluster back in time, as the restore of their virtual machines does."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from quorate.testing import ProcessCluster

PATIENCE = 60


class Machines:
    """Nodes in processes, whose disks have snapshots."""

    def __init__(self, cluster: ProcessCluster, data: Path) -> None:
        self.cluster, self.data, self.copy = cluster, data, data.with_name("copy")
        self.url = f"{cluster.url}?timeout={PATIENCE}"

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        for name in self.cluster.names:
            self.cluster.kill(name)
        yield
        for name in self.cluster.names:
            self.cluster.restart(name)
        self.cluster.wait_ready(PATIENCE)

    def take_snapshot(self) -> None:
        with self.stopped():
            shutil.copytree(self.data, self.copy)

    def roll_back(self) -> None:
        with self.stopped():
            shutil.rmtree(self.data)
            shutil.copytree(self.copy, self.data)
