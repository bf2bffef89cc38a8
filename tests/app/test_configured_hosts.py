"""A worker and a node in a process that their host has configured. tests/cli/test_inherited.py has the commands."""

import asyncio
import signal

import pytest

from app.support.apps.configured_host import SETTINGS
from app.support.apps.enqueue_app import app
from app.support.event_loop import in_event_loop
from app.support.fault_rig import until
from app.test_forks import run_host

TOGETHER = {
    "main thread": [name for name in SETTINGS if name not in ("thread", "signals handled", "start method")],
    "other thread": ["thread", "SIGCHLD ignored", "SIGPIPE at its default", "signals handled", "start method"],
}


@pytest.mark.parametrize("name", [*TOGETHER, *(pytest.param(name, marks=pytest.mark.slow) for name in SETTINGS)])
def test_worker_runs_and_leaves_the_process_unchanged(name, tmp_path):
    code, _ = run_host("configured_host.py", *TOGETHER.get(name, [name]), url="", folder=tmp_path)
    assert code == 0


@in_event_loop
async def test_handler_of_the_hosts_event_loop_outlives_the_wait_for_a_signal(url):
    loop, received = asyncio.get_running_loop(), []
    loop.add_signal_handler(signal.SIGTERM, received.append, "host")
    try:
        async with app.connect(url) as running:
            loop.call_soon(signal.raise_signal, signal.SIGINT)
            assert await running.wait_for_signal() == signal.SIGINT
        assert callable(signal.getsignal(signal.SIGTERM))
        signal.raise_signal(signal.SIGTERM)
        await until(lambda: received, ["host"])
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
