"""Partitions over each service. `pytest tests/recipes/test_partitions.py --over` runs all their tests over one."""

from __future__ import annotations

from pathlib import Path

import pytest

import quorate.aio
from api.faces import ExternalService, client_of
from polling import until
from quorate.client.flow import run
from quorate.recipes.partitioning.inspection import partition_names
from recipes.partition_processes import Fleet


@pytest.mark.parametrize("count", [70, pytest.param(4096, marks=pytest.mark.slow)])
def test_partitions_move_with_their_checkpoints(plain_url: str, count: int) -> None:
    checkpoints: list[tuple[int, bytes | None]] = []

    async def work(partition: quorate.aio.Partition) -> None:
        checkpoints.append((partition.number, partition.checkpoint))
        await partition.wait()
        if partition.checkpoint is None:
            await partition.commit(b"%d" % partition.number, timeout=600)

    with client_of(ExternalService(plain_url), "remote", "asyncio") as client:
        with client.partitions("orders", count, work, lease=30, stop_seconds=600) as first:
            until(lambda: len(checkpoints) == count, 600)
            second = client.partitions("orders", count, work, lease=30)
            until(lambda: len(checkpoints) == count + count // 2, 600)
            assert len(first.owned) == len(second.owned) == count // 2
            first._thing._member.close()  # its wait could outlast the patience of the test's event loop
            until(lambda: len(checkpoints) == 2 * count, 600)
        assert sorted(checkpoints[count:]) == [(number, b"%d" % number) for number in range(count)]
        assert run(partition_names(client._thing._core, 30)) == [b"orders"]


@pytest.mark.slow
def test_others_take_over_from_paused_and_killed_members(plain_url: str, tmp_path: Path) -> None:
    with Fleet(plain_url, tmp_path, lease=4) as fleet:
        fleet.pause_and_kill()
