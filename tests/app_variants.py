"""Run tests of apps on another event loop or store: ``pytest tests/app -m portable --loop=uvloop --store=postgres``.

Both options apply to the workers in the process of the test. Each of these is checked when it starts, so a run cannot
fall back to asyncio or to the cluster's store and still pass. With ``--store=postgres``, QUORATE_APP_STORE names a new
schema for each test, and tests with the marker ``own_store`` are left out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

LOOPS = ("asyncio", "uvloop")
STORES = ("cluster", "postgres")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--loop", choices=LOOPS, default=LOOPS[0], help="the event loop of the tests of apps")
    parser.addoption("--store", choices=STORES, default=STORES[0], help="where the tests of apps keep their state")


def pytest_configure(config: pytest.Config) -> None:
    if (config.option.loop, config.option.store) != (LOOPS[0], STORES[0]):
        config.pluginmanager.register(Variant(config.option.loop, config.option.store))


@pytest.fixture(scope="session")
def _variant_database() -> Iterator[object]:
    """A server for ``--store=postgres``. Without PostgreSQL the tests fail; they are not skipped."""
    from quorate.testing import PostgresServer

    with PostgresServer({"fsync": "off"}) as server:
        yield server


class Variant:
    """The plugin that switches the loop and the store, and counts the workers that ran with them."""

    def __init__(self, loop: str, store: str) -> None:
        self.loop, self.store = loop, store
        self.workers = 0

    @pytest.fixture(autouse=True)
    def _variant(self, request: pytest.FixtureRequest) -> Iterator[None]:
        from quorate.app import Running

        enter, started = Running.__aenter__, []

        async def enter_and_record(running):
            await enter(running)
            if running.host is not None:
                loop = type(asyncio.get_running_loop()).__module__.partition(".")[0]
                started.append((loop, _is_postgres(running.store)))
            return running

        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(Running, "__aenter__", enter_and_record)
            if self.loop == "uvloop":
                import uvloop

                for module in asyncio, asyncio.events:  # not with a policy, which Python deprecates
                    monkeypatch.setattr(module, "new_event_loop", uvloop.new_event_loop)
            if self.store == "postgres":
                monkeypatch.setenv("QUORATE_APP_STORE", request.getfixturevalue("_variant_database").store_url())
            yield
        for loop, is_postgres in started:
            assert loop == self.loop, f"a worker ran on {loop} in spite of --loop={self.loop}"
            assert is_postgres or self.store != "postgres", "a worker did not use PostgreSQL: mark the test `own_store`"
        request.node.user_properties.append(("workers", len(started)))

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        if self.store == "postgres":
            config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("own_store")])
            items[:] = [item for item in items if not item.get_closest_marker("own_store")]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            self.workers += dict(report.user_properties).get("workers", 0)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not self.workers and not session.config.option.collectonly:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        line = f"gate: {self.workers or 'no'} workers ran on {self.loop} with the store {self.store}"
        terminalreporter.write_line(line, red=not self.workers)


def _is_postgres(store: object) -> bool:
    """Return whether a store is PostgreSQL's, or wraps it in its attribute ``store``."""
    from quorate.app.stores.postgres.store import PostgresStore

    return isinstance(getattr(store, "store", store), PostgresStore)
