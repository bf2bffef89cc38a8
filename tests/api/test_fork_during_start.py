"""A child that is forked while another thread starts or stops a node keeps neither its directory nor its port."""

import os
import subprocess
import sys

import quorate
from polling import until
from quorate.storage.directory import DataDirectory
from quorate.testing.processes import reserve_port

PROGRAM = """
import os, queue, sys, threading
import quorate, quorate.api.sharing

orders, is_forking = queue.SimpleQueue(), threading.Event()
node = quorate.Node("a", members={"a": sys.argv[2]}, data_dir=sys.argv[1], shared=True)

def ask_for_fork(frame, event, function):
    has_opened = event == "c_return" and (function is os.open or function.__name__ == "bind")
    if has_opened or (event == "call" and frame.f_code.co_name in ("_open_storage", "_start_thread")):
        is_forking.clear()
        orders.put("fork")
        is_forking.wait()

def start():
    sys.setprofile(ask_for_fork)
    try:
        node.start()
    finally:
        orders.put("")

quorate.api.sharing.Sharing._wait = lambda self: None  # so that no child takes over
sys.setswitchinterval(60)  # a fork that does not wait comes before the thread's next line
os.register_at_fork(before=is_forking.set)  # the newest hook runs first
threading.Thread(target=start).start()
children = 0
while orders.get():
    if os.fork() == 0:
        os.write(1, b"+")
        sys.stdin.read()
        os._exit(0)
    children += 1
node.wait_ready(100)
os._exit(children)
"""


def test_node_starts_again_while_the_children_of_its_dead_process_live(tmp_path):
    directory = tmp_path / "data"
    with reserve_port() as reserved:
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        command = [sys.executable, "-W", "ignore", "-c", PROGRAM, directory, address]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
            children = parent.wait(100)
            assert children >= 7
            assert parent.stdout.read(children) == b"+" * children
            with quorate.Node("a", members={"a": address}, data_dir=directory, shared=True) as node:
                until(lambda: node._native.running)


def test_directory_opens_again_while_a_new_child_still_has_its_descriptors(tmp_path):
    with DataDirectory(tmp_path / "data", node=1) as directory:
        copies = [os.dup(descriptor) for descriptor in directory.descriptors]
    try:
        with DataDirectory(tmp_path / "data", node=1) as again:
            assert not again.closed
    finally:
        for descriptor in copies:
            os.close(descriptor)
