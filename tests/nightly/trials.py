"""Worker processes and patient requests, for the scripts that take an app through faults."""

import asyncio
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import quorate.app as q
from quorate import CallFailed, InvalidArgument, QuorateError
from quorate.app.core._core import slot_of

PATIENCE = 120.0


async def persist(function):
    """Repeat a request until its outcome is known."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return await function()
        except QuorateError as error:
            if isinstance(error, CallFailed | InvalidArgument) or time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.2)


async def until_calm(find_problems):
    """Wait until a function returns no problems, and return those that stay."""
    deadline = time.monotonic() + PATIENCE / 2
    while (problems := await find_problems()) and time.monotonic() < deadline:
        await asyncio.sleep(1)
    return problems


async def until_ended(run):
    """Return the status of a run when it has ended."""
    with contextlib.suppress(q.StepFailed, q.Canceled):
        await run.result()
    return await persist(run.status)


def find_owner(table, task, id):
    """Return the name of the worker that owns a run, or None."""
    claim = table.claims.get(task, {}).get(slot_of(id.encode(), table.declarations[task].slots))
    return claim and claim.worker


class Workers:
    """The processes of `quorate app run ARGUMENTS`, by name. Each finds its name in the variable ``WORKER``."""

    def __init__(self, folder, *arguments, **variables):
        self.folder, self.arguments = folder, arguments
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.environment |= variables
        self.processes, self.serving = {}, []
        self.killed_at, self.stopped_at = {}, {}

    async def join(self, python=(sys.executable,), options=()):
        """Start a worker, and return its name. A fault may keep it from starting, and then another one is tried."""
        deadline = time.monotonic() + PATIENCE
        while True:
            name = f"w{len(self.processes)}"
            with (self.folder / f"{name}.log").open("wb") as output:
                process = self.processes[name] = subprocess.Popen(
                    [*python, "-m", "quorate", "app", "run", *self.arguments, *options, f"--name={name}"],
                    cwd=Path(__file__).parent, env=self.environment | {"WORKER": name}, stdout=output, stderr=output,
                )  # fmt: skip
            while process.poll() is None:
                assert time.monotonic() < deadline, f"no worker starts: see {output.name}"
                if "worker started" in self.read_log(name):
                    self.serving.append(name)
                    return name
                await asyncio.sleep(0.1)

    def read_log(self, name):
        return (self.folder / f"{name}.log").read_text(encoding="utf-8")

    def kill(self, name):
        self.serving.remove(name)
        self.killed_at[name] = time.time()
        self.processes[name].kill()

    def stop(self, name):
        self.serving.remove(name)
        self.stopped_at[name] = time.time()
        self.processes[name].terminate()

    async def pause(self, name, seconds):
        self.processes[name].send_signal(signal.SIGSTOP)
        await asyncio.sleep(seconds)
        self.processes[name].send_signal(signal.SIGCONT)

    async def find_problems(self):
        expected = dict.fromkeys(self.serving) | dict.fromkeys(self.stopped_at, 0)
        codes = {name: self.processes[name].poll() for name in expected}
        return [f"the worker {name} has the exit code {code}" for name, code in codes.items() if code != expected[name]]

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()


def run_trial(trial, options, verdict):
    """Run ``trial(options, folder)``, and return the exit code. The folder stays if the trial returns problems."""
    folder = Path(tempfile.mkdtemp(prefix=f"quorate-{Path(sys.argv[0]).name}-"))
    if problems := asyncio.run(trial(options, folder)):
        print(f"{len(problems)} problems; the logs are in {folder}")
        return 1
    shutil.rmtree(folder)
    print(verdict)
    return 0
