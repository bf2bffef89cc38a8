"""The futures of ``replica.submit`` and ``client.submit`` for threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import queue
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import quorate
from polling import until
from quorate import op
from quorate.testing import ProcessCluster
from replicated.objects import Stock


@pytest.fixture(scope="module")
def cluster() -> Iterator[ProcessCluster]:
    with ProcessCluster(1) as cluster:
        yield cluster


@pytest.mark.parametrize("owner", ["client", "replica"])
def test_future_has_timeouts_exceptions_and_callbacks(
    cluster: ProcessCluster, owner: str, caplog: pytest.LogCaptureFixture
) -> None:
    with quorate.connect(cluster.url, timeout=60) as client, client.replicated(owner, Stock) as replica:

        def add() -> Any:
            return client.submit(op.increment("pen")) if owner == "client" else replica.submit(Stock.add, "pen")

        client.put("text", b"not a number")
        outcomes: queue.SimpleQueue[Any] = queue.SimpleQueue()
        cluster.pause(cluster.names[0])
        try:
            threads = Path(f"/proc/{cluster.pid(cluster.names[0])}/task")  # they do not all stop at once
            until(lambda: all(") T " in path.read_text() for path in threads.glob("*/stat")))
            good = add()
            bad = client.submit(op.increment("text")) if owner == "client" else replica.submit(Stock.fail, "KeyError")
            with pytest.raises(concurrent.futures.TimeoutError, match="still pending"):
                good.result(0.01)
            good.add_done_callback(lambda future: 1 / 0)
            good.add_done_callback(lambda future: outcomes.put((future.result(0), add().result())))
            bad.add_done_callback(lambda future: outcomes.put(future.exception(0)))
            for timeout in (-1, 0, 0.01):
                with pytest.raises(concurrent.futures.TimeoutError):
                    good.exception(timeout=timeout)
            with pytest.raises(quorate.InvalidArgument, match="plain function"):
                good.add_done_callback(asyncio.sleep)
            assert (good.done, outcomes.empty()) == (False, True)
        finally:
            cluster.resume(cluster.names[0])
        assert outcomes.get(timeout=60) == (1, 2)
        with pytest.raises((KeyError, quorate.Rejected)) as raised:
            bad.result(60)
        assert outcomes.get(timeout=60) is raised.value
        assert "ZeroDivisionError" in caplog.text
        assert (good.exception(), add().result(math.inf), add().result(timeout=60)) == (None, 3, 4)
        good.add_done_callback(outcomes.put)
        assert outcomes.get_nowait() is good
