"""The worker processes of one app, started by `quorate app run` with default settings."""

from __future__ import annotations

import asyncio
import json
import os
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from common.processes import processor_seconds
from quorate.app.indexes.builds import watched_builds
from quorate.app.placement.membership import SESSION_KEYS_MAX
from quorate.app.placement.plan import CLAIMS_MAX
from quorate.app.placement.table import Table

PATIENCE_SECONDS: Final = 600.0
POLL_SECONDS: Final = 0.1


def seconds_of_ended_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Fleet:
    """The workers of the module ``shop`` in a folder. ``table`` is the placement as a caller sees it."""

    def __init__(self, folder: Path, url: str, table: Table) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        """The live workers, oldest first."""
        self._folder = folder
        self._url = url
        self._table = table
        self._started = 0
        self._slots_max = SESSION_KEYS_MAX - CLAIMS_MAX if url.startswith("quorate:") else sys.maxsize

    def start(self, version: str) -> None:
        self._started += 1
        name = f"w{self._started}"
        command = [sys.executable, "-m", "quorate", "app", "run", "shop:app", "--name", name, "--log-format", "json"]
        environment = os.environ | {"QUORATE_URL": self._url, "SHOP_VERSION": version}
        with (self._folder / f"{name}.log").open("wb") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self._folder, env=environment, stderr=log)

    async def stop(self, count: int) -> None:
        """Send SIGTERM to the oldest workers, and wait until they have exited."""
        stopping = dict(list(self.processes.items())[:count])
        for process in stopping.values():
            process.terminate()
        await self._wait_until(lambda: all(process.poll() is not None for process in stopping.values()), "exited")
        for name in stopping:
            if self.processes.pop(name).returncode:
                raise RuntimeError(f"the worker {name} failed while it stopped: {self.log(name)[-3:]}")

    def kill_oldest(self) -> None:
        process = self.processes.pop(next(iter(self.processes)))
        process.kill()
        process.wait()

    def close(self) -> None:
        while self.processes:
            self.kill_oldest()

    def processor_seconds(self) -> float:
        """Return a total that includes the workers that have exited. Only differences are meaningful."""
        return seconds_of_ended_children() + sum(processor_seconds(process.pid) for process in self.processes.values())

    def log(self, name: str = "*") -> list[dict[str, Any]]:
        """Return the log of one worker, or of all so far. A line that is not JSON counts as an error."""
        lines = [line for path in sorted(self._folder.glob(f"{name}.log")) for line in path.read_text().splitlines()]
        return [json.loads(line) if line.startswith("{") else {"level": "ERROR", "message": line} for line in lines]

    async def settle(self) -> None:
        """Wait until each slot is with its planned owner, and all indexes are complete."""
        await self._wait_until(self._is_settled, "settled")

    async def _wait_until(self, condition: Callable[[], bool], goal: str) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise RuntimeError(f"the workers have not {goal} in {PATIENCE_SECONDS:.0f} s: {self.log()[-3:]}")
            await asyncio.sleep(POLL_SECONDS)

    def _is_settled(self) -> bool:
        for name, process in self.processes.items():
            if process.poll() is not None:
                raise RuntimeError(f"the worker {name} has exited: {self.log(name)[-3:]}")
        table = self._table
        if table.workers.keys() != self.processes.keys():
            return False
        offers = next(iter(table.workers.values())).offers
        is_full = sum(map(len, table.claims.values())) >= self._slots_max * len(self.processes)
        for component, offer in reversed(offers.items()):  # the last ones settle last
            if offer.task is not None:
                continue
            if not self._is_placed(component):
                if not is_full:
                    return False
            elif offer.indexes:
                builds = watched_builds(table, component)
                if builds is None or builds.select("complete").keys() != offer.indexes.keys():
                    return False
        return True

    def _is_placed(self, component: str) -> bool:
        plan, claims = self._table.plans.get(component), self._table.claims.get(component, {})
        if plan is None or len(claims) < plan.slots or (plan.slots > 1 and set(plan.names) != self.processes.keys()):
            return False
        return all(claim.worker == plan.owner(int(slot)) for slot, claim in claims.items())
