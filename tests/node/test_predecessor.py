"""A restarted node ends the sessions of its predecessor, if it can prove that the process has died."""

import shutil
import subprocess
import sys

import pytest

import quorate
from node.clusters import WATCHES_PROCESSES, free_sockets

pytestmark = pytest.mark.skipif(not WATCHES_PROCESSES, reason="this system does not report the end of a process")

HOLDER = """
import sys, quorate
node = quorate.Node("a", members={"a": sys.argv[1]}, data_dir=sys.argv[2])
node.start()
client = node.client()
held = [client.lock("plain", lease=3600, timeout=60), client.lock("full", lease=3600, timeout=60, full_lease=True)]
assert all(lock.acquire() for lock in held)
if sys.argv[3] == "stop":
    node.stop()
print("held", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("case", ["killed", "copied", "stop"])
def test_only_a_proven_death_ends_sessions(tmp_path, case):
    with free_sockets(1)[0] as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
    directory = tmp_path / "a"
    command = [sys.executable, "-c", HOLDER, address, directory, case]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        if case != "stop":
            holder.kill()
            holder.wait()
        if case == "copied":
            directory = shutil.copytree(directory, tmp_path / "copy", ignore=shutil.ignore_patterns("socket"))
        with quorate.Node("a", members={"a": address}, data_dir=directory) as node, node.client() as client:
            node.wait_ready(60)
            with_proof = case == "killed"
            plain = client.lock("plain")
            assert bool(plain.acquire(timeout=60 if with_proof else 0.6)) == with_proof
            assert not client.lock("full").acquire(timeout=0.3)
            if with_proof:
                plain.release()
        holder.kill()
