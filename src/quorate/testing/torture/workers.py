"""The workers of an app that run beside the cluster, for the workloads that call components."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from quorate.errors import NodeFailed, QuorateError
from quorate.testing.child_process import Child
from quorate.testing.postgres import PostgresPair, PostgresServer

__all__ = ["LEDGER", "Workers"]

COUNT: Final = 3
START_SECONDS: Final = 60.0
LEDGER: Final = "QUORATE_TORTURE_LEDGER"
"""The environment variable with the path of the workers' database."""


class Workers:
    """Processes of :mod:`quorate.testing.torture.components`. A context manager that ends them."""

    def __init__(self, url: str, directory: Path, database: PostgresServer | PostgresPair | None = None) -> None:
        self.database: Final = database
        self.ledger: Final = directory / "ledger"
        self.children: Final = [
            Child(f"worker-{number}", "quorate.testing.torture.components") for number in range(COUNT)
        ]
        self.url = url
        """For workers that start from now on. Running ones learn of new members by themselves."""
        # The variable is always set, so that the workers never use a database of the user.
        if isinstance(database, PostgresPair):  # the timeout ends waits for the standby, as a role's setting would
            store = database.with_both_hosts(database.primary.store_url()) + "&statement_timeout=1s"
        else:
            store = "" if database is None else database.store_url()
        self._environment = {LEDGER: str(self.ledger), "QUORATE_APP_STORE": store}
        self._log_path: Final = directory / "workers.log"
        self._log: IO[bytes] = self._log_path.open("ab")

    def start(self, child: Child) -> None:
        """Start a worker, unless it runs, and do not wait for it."""
        if not child.running:
            child.stop()
            child.start({"url": self.url, "name": child.name}, environment=self._environment, errors=self._log)

    def disturb(self, child: Child, how: str) -> Callable[[], None]:
        """Kill, stop or pause a worker, and return a function that brings it back.

        Raises NodeFailed if the worker has crashed.
        """
        if child.process is not None and not child.running:
            self.start(child)
            raise NodeFailed(f"{child.name} has crashed; output of the workers: {self._log_tail()}")
        if how == "pause" and child.running:
            child.pause()
        else:
            child.stop(kill=how == "kill")

        def end() -> None:
            child.resume()
            self.start(child)

        return end

    def _log_tail(self) -> str:
        return self._log_path.read_bytes()[-2000:].decode(errors="replace")

    def __enter__(self) -> Workers:
        for child in self.children:
            self.start(child)
        try:
            for child in self.children:
                child.reply(START_SECONDS)
        except QuorateError as error:
            self.close()
            raise NodeFailed(f"{error}; output of the workers: {self._log_tail()}") from None
        return self

    def close(self) -> None:
        """End all workers at the same time. Each one hands its components over to those that are left."""
        for child in self.children:
            child.close_input()
        for child in self.children:
            child.stop()
        self._log.close()

    def __exit__(self, *exception: object) -> None:
        self.close()
