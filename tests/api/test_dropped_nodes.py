"""A node that is dropped without stop() ends its threads before its memory is freed, and releases its directory."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import contextlib, gc, sys
import quorate

node = quorate.Node("a", data_dir=sys.argv[2]).start()
with node.client() as client:
    client.put("kept", b"yes", timeout=60)
cycle = [eval(sys.argv[1])]
cycle.append(cycle)
del node, client, cycle

def open_again():
    while True:
        gc.collect()
        with contextlib.suppress(quorate.ConfigError):  # a thread of the old node was using it during the collection
            return quorate.Node("a", data_dir=sys.argv[2]).start()

with open_again() as node, node.client() as client:
    print(client.get("kept", timeout=60).value.decode())
"""


@pytest.mark.parametrize("part", ["node", "node.client()", "node.client().submit(quorate.op.put('k', b''))"])
def test_running_node_can_be_collected_with_a_cycle(part, tmp_path):
    environment = {**os.environ, "MALLOC_PERTURB_": "165"}  # so that a use of freed memory crashes at once
    command = [sys.executable, "-X", "faulthandler", "-c", PROGRAM, part, tmp_path / "data"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stdout) == (0, "yes\n"), done.stderr
