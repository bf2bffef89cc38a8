"""What operators see and can do when the files of a running process are deleted."""

import asyncio
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import quorate.aio
from cli.running import PATIENCE, Command, fetch, invoke, is_listening, until
from node.clusters import Cluster, free_sockets
from node.test_lost_files import is_locked, loss_of
from quorate.cli.commands.status import query_members
from quorate.console.cluster import Monitor
from quorate.storage.offline import check_directory
from quorate.store import commands


def free_address():
    with free_sockets(1)[0] as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def serve(tmp_path, address, *more):
    return Command("serve", "--name=a", "--data-dir=a", f"--listen={address}", *more, cwd=tmp_path)


def rescued_value(url, tmp_path):
    """Save a backup without a quorum, and return the value of "key" in a node that is restored from it."""
    saved = invoke("snapshot", "save", "--url", url, "--timeout=1", "backup", cwd=tmp_path)
    assert (saved.exit_code, "there is no quorum" in saved.stderr) == (0, True), saved.output
    assert invoke("snapshot", "restore", "backup", "restored", "--name=a", cwd=tmp_path).exit_code == 0
    with quorate.Node("a", data_dir=tmp_path / "restored") as node:
        return node.client().get("key", timeout=PATIENCE).value


def test_deleted_lock_lets_no_second_process_in(tmp_path):
    address = free_address()
    with serve(tmp_path, address) as first, quorate.connect(f"quorate://{address}", timeout=PATIENCE) as client:
        client.put("key", b"1")
        for command in (
            ["serve", "--name=a", "--data-dir=a", f"--listen={free_address()}"],
            ["check", "a"],
            ["snapshot", "save", "a", "backup"],
            ["recover", "a", "--force-new-cluster", "--yes"],
        ):
            (tmp_path / "a" / "LOCK").unlink()
            assert "open in another process" in " ".join(invoke(*command, cwd=tmp_path).output.split())
            until(lambda: is_locked(tmp_path / "a"))
        client.put("key", b"2")
        assert first.end() == 0
    assert check_directory(tmp_path / "a").problems == []


def test_sole_node_without_its_directory_refuses_writes_and_saves_those_that_it_acknowledged(tmp_path):
    address, http = free_address(), str(tmp_path / "http")
    url = f"quorate://{address}"
    with serve(tmp_path, address, "--http=unix:http") as node, quorate.connect(url, timeout=PATIENCE) as client:
        acknowledged = [client.increment("key")]
        until((tmp_path / "a" / "log" / "reserve").exists)
        shutil.rmtree(tmp_path / "a")
        with pytest.raises((quorate.NotHappened, quorate.Indeterminate)):
            until(lambda: acknowledged.append(client.increment("key", timeout=1)))
        assert f"quorate snapshot save --url {url}" in node.line("was deleted")
        shown = invoke("status", "--url", url, cwd=tmp_path)
        assert (shown.exit_code, "was deleted" in shown.output) == (1, True)
        assert b'quorate_files_lost{node="a"} 1.0' in fetch(http, "/metrics")[1]
        assert fetch(http, "/live")[0] == 200  # a restart would lose the last copy
        assert b"has lost its files" in fetch(http, "/ready")[1]
        assert int(rescued_value(url, tmp_path)) >= acknowledged[-1]
        assert node.end() == 0
    assert not (tmp_path / "a").exists()


@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_embedded_node_without_an_address_opens_a_socket_for_the_backup(tmp_path, caplog, shared):
    with quorate.Node("a", data_dir=tmp_path / "a", shared=shared) as node, node.client() as client:
        client.put("key", b"value", timeout=PATIENCE)
        (tmp_path / "a").rename(tmp_path / "moved")
        socket = Path(until(lambda: re.search(r"--url unix:(\S+)", caplog.text))[1])
        assert socket.parent.stat().st_mode & 0o777 == 0o700
        assert rescued_value(f"unix:{socket}", tmp_path) == b"value"
    until(lambda: not socket.parent.exists())


@pytest.mark.slow
def test_backup_without_a_quorum_needs_a_loss_and_takes_the_newest_member(tmp_path):
    with Cluster(3, tmp_path) as cluster:
        leader = cluster.leader()
        lost, stopped = (node for node in cluster.running if node is not leader)
        (tmp_path / lost.name / "IDENTITY").unlink()
        until(lambda: loss_of(lost))
        leader.execute(commands.put("key", "newer"), timeout=PATIENCE)
        stopped.stop()
        assert rescued_value(f"quorate://{lost.address}", tmp_path) == b"newer"
        lost.stop()
        refused = invoke("snapshot", "save", f"--url=quorate://{leader.address}", "--timeout=1", "other", cwd=tmp_path)
        assert (refused.exit_code, (tmp_path / "other").exists()) == (1, False)


@pytest.mark.slow
def test_shared_node_survives_the_deletion_of_its_locks_and_socket(tmp_path):
    with ExitStack() as stack:
        first = stack.enter_context(quorate.Node("a", data_dir=tmp_path, shared=True))
        for name in ("LOCK", "SHARE", "socket"):
            (tmp_path / name).unlink()
        until(lambda: is_listening(str(tmp_path / "socket")))
        second = stack.enter_context(quorate.Node("a", data_dir=tmp_path, shared=True))
        client = stack.enter_context(second.client())
        client.put("key", b"value", timeout=PATIENCE)
        assert (first.running, second.running) == (True, False)
        first.stop()
        assert client.get("key", timeout=PATIENCE).value == b"value"


@pytest.mark.slow
def test_console_names_the_lost_file(tmp_path):
    async def alarms(url):
        async with quorate.aio.connect(url) as client:
            monitor = Monitor(client, lambda: query_members(url, PATIENCE))
            await monitor.sample()
            await monitor.aclose()
            return monitor.alarms

    with Cluster(3, tmp_path) as cluster:
        node = cluster.leader()
        (tmp_path / node.name / "IDENTITY").unlink()
        until(lambda: loss_of(node))
        assert "IDENTITY was deleted" in " ".join(asyncio.run(alarms(f"quorate://{node.address}")))


HOST = """
import ctypes, os, resource, sys, time, quorate

node = quorate.Node("a", data_dir="a", listen=sys.argv[1]).start()
node.client().put("key", b"value", timeout=60)
os.chdir("/")
if os.fork() == 0:
    sys.exit()
os.wait()
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (8, limits[1]))
time.sleep(1.5)  # several checks, which leave no trace
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
print(node.status()["disk"]["lost"], flush=True)
ctypes.PyDLL(None).getchar()  # keeps the GIL
"""


@pytest.mark.slow
def test_check_needs_no_gil_and_ignores_chdir_fork_and_a_lack_of_descriptors(tmp_path):
    address = free_address()
    command = [sys.executable, "-W", "ignore", "-c", HOST, address]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        assert host.stdout.readline() == b"False\n"
        (tmp_path / "a" / "LOCK").unlink()
        until(lambda: is_locked(tmp_path / "a"))
        (tmp_path / "a" / "IDENTITY").unlink()
        until(lambda: "IDENTITY was deleted" in invoke("status", f"--url=quorate://{address}", cwd=tmp_path).output)
