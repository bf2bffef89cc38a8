"""Settings that all tests share."""

from __future__ import annotations

import contextlib
import gc
import hashlib
import logging
import os
import random
import signal
import sys
import sysconfig
from collections.abc import Generator, Iterable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from effort import effort
from tiers import is_costly, mark_tiers, tiers_to_leave_out

pytest_plugins = ["allowed_skips", "app_variants", "budget", "costs", "dead_workers", "lag", "leaked_patches"]

# Importing gevent turns the GIL back on, and Sentry imports it if it can. Our tests use it only in child processes.
if sysconfig.get_config_var("Py_GIL_DISABLED"):
    sys.modules["gevent"] = None

# Every machine tries the same examples, however long they take. Only long runs outside of CI look for new ones.
settings.register_profile(
    "quorate",
    max_examples=effort(100),
    derandomize=os.environ.get("QUORATE_HYPOTHESIS") != "long" or "CI" in os.environ,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.load_profile("quorate")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seeds", default="0:60", help="first:end of the seeds of random Raft histories")
    parser.addoption("--rewrite", action="store_true", help="update the expected results of the Raft transcripts")
    parser.addoption(
        "--over",
        metavar="SERVER",
        help="run tests/recipes and tests/api over postgres, zookeeper-3.8, etcd-3.5, consul-1.8 or a URL",
    )


@pytest.hookimpl(optionalhook=True)  # without pytest-xdist there is no such hook
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """Use more workers than there are cores, because tests of clusters wait. Each worker must import all tests."""
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return None
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return cores + (1 if "costly" in tiers_to_leave_out(config) else 2)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """Let idle workers take tests from busy ones. By default, one worker can be left with a minute of waiting tests."""
    from xdist.scheduler import WorkStealingScheduling

    return WorkStealingScheduling(config, log) if config.option.dist == "load" else None


def pytest_configure() -> None:
    """Restore the default action of Ctrl-C. Shells disable it for background jobs, and child processes inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        with contextlib.suppress(ValueError):  # raised outside the main thread
            signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def _restore_logger() -> Generator[None]:
    """Undo the logging setup of a command that ran in this process. It would hide records from later tests."""
    log = logging.getLogger("quorate")
    handlers, propagate, level = log.handlers[:], log.propagate, log.level
    yield
    if log.propagate != propagate:
        log.handlers[:], log.propagate = handlers, propagate
        log.setLevel(level)


class ShuffledFolder(pytest.Dir):
    """Collects the files of a folder in random order.

    In a new clone every worker of pytest-xdist compiles the tests. If each starts with different files, it can use most
    of the files compiled by the others.
    """

    def collect(self) -> Iterable[pytest.Item | pytest.Collector]:
        items = list(super().collect())
        random.Random().shuffle(items)
        return items


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector | None:
    return ShuffledFolder.from_parent(parent, path=path) if "PYTEST_XDIST_WORKER" in os.environ else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare a quick run the import of files that have no quick test."""
    if "costly" in tiers_to_leave_out(config) and is_costly(os.path.relpath(collection_path, config.rootpath)):
        return True
    return None


def pytest_report_header(config: pytest.Config) -> list[str]:
    return [f"left out: the {tier} tests, which `-m {tier}` runs" for tier in tiers_to_leave_out(config)]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the tests of later tiers, and those that do not apply to the service that ``--over`` names."""
    mark_tiers(items)
    markers = tiers_to_leave_out(config)
    if "PYTEST_XDIST_WORKER" in os.environ:
        # Workers need the same order. This one mixes the folders, so that some tests compute while others wait.
        items.sort(key=lambda item: hashlib.sha256(item.nodeid.partition("::")[0].encode()).digest())
    kept, left_out = [], []
    for item in items:
        is_for_later = any(marker.name in markers for marker in item.iter_markers())
        applies = not config.option.over or _is_for_service(item, config.option.over)
        (kept if applies and not is_for_later else left_out).append(item)
    if left_out:
        config.hook.pytest_deselected(items=left_out)
        items[:] = kept


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from thousands of tests, both while they are collected and afterwards."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def _is_for_service(item: pytest.Item, service: str) -> bool:
    """Return whether a test also applies to another service."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    fixtures = set(getattr(item, "fixturenames", ()))
    return (
        bool(fixtures & {"one_node", "address"})
        and "cluster" not in fixtures
        and not item.get_closest_marker("native")
        and not (item.get_closest_marker("every_change") and not service.startswith(("etcd", "postgres")))
        and not any(str(value).startswith("embedded") for value in parameters)
    )
