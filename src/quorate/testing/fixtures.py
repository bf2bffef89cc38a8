"""The pytest plugin: ``quorate_app``, ``quorate_cluster`` and ``sim_cluster``, and the option ``--sim-seed``.

Every pytest run in an environment with Quorate loads this file. So it uses only what pytest 6.2 and pluggy 1.0 have,
and imports nothing until a test uses a fixture.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from quorate.testing.apps import AppRig
    from quorate.testing.processes import ProcessCluster
    from quorate.testing.simulation.cluster import SimCluster

__all__ = ["quorate_app", "quorate_cluster", "sim_cluster"]

_clusters: dict[str, list[SimCluster]] = {}
"""The simulated clusters of each test, by the id of the test. Older versions of pytest have no stash for them."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--sim-seed``, which repeats a failed run."""
    parser.getgroup("quorate").addoption(
        "--sim-seed", type=int, default=None, metavar="N", help="run each simulated cluster with this seed"
    )


@pytest.fixture
def sim_cluster(request: pytest.FixtureRequest) -> Callable[..., SimCluster]:
    """Make simulated clusters: ``sim_cluster(MyMachine, seed=7, nodes=3, profile="rough")``.

    The arguments are those of :class:`quorate.testing.SimCluster`. ``seed`` is 1 by default, and ``--sim-seed``
    replaces it. The report of a failed test has the seed and the last steps of each node.
    """
    from quorate.testing.simulation.cluster import SimCluster

    clusters: list[SimCluster] = []
    _clusters[request.node.nodeid] = clusters
    seed_option = request.config.getoption("--sim-seed")

    def make(machine: Any = None, *, seed: int = 1, **arguments: Any) -> SimCluster:
        if machine is not None:
            arguments["machine"] = machine
        cluster = SimCluster(seed=seed if seed_option is None else seed_option, **arguments)
        cluster.replay = f"pytest '{request.node.nodeid}' --sim-seed {cluster.seed}"
        clusters.append(cluster)
        return cluster

    return make


@pytest.fixture
def quorate_cluster(tmp_path: Path) -> Iterator[ProcessCluster]:
    """A running cluster of three real nodes: see :class:`quorate.testing.ProcessCluster`.

    Use ``quorate_cluster.client()``, ``.leader()``, ``.kill(name)``, ``.restart(name)``, ``.pause(name)`` and
    ``.resume(name)``.
    """
    from quorate.testing.processes import ProcessCluster

    with ProcessCluster(directory=tmp_path / "quorate") as cluster:
        yield cluster


@pytest.fixture
def quorate_app() -> Callable[..., AbstractAsyncContextManager[AppRig]]:
    """Run an app in the test's process: ``async with quorate_app(app, provide={"pool": fake}) as rig``.

    The arguments are those of :func:`quorate.testing.run_app`. It works in the event loop of any pytest plugin.
    """
    from quorate.testing.apps import run_app

    return run_app


@pytest.hookimpl(hookwrapper=True)  # newer forms are unknown to pluggy 1.0
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Add the last steps of each simulated cluster to the report of a failed test."""
    outcome = yield
    report = outcome.get_result()
    if report.failed:
        for cluster in _clusters.get(item.nodeid, ()):
            title = f"simulated cluster: {cluster.replay}"
            report.sections.append((title, f"{cluster!r}\n{cluster.transcript(15)}"))
    if report.when == "teardown":
        _clusters.pop(item.nodeid, None)
