"""A fork waits for another thread's TLS handshake, because the child would inherit the locks that OpenSSL holds."""

import subprocess
import sys

import pytest

from backends.servers import Tls

PROGRAM = r"""
import os, socket, sys, threading, time, types
import quorate
from quorate.engine import fork_delay

url, fork_delay.TLS_SECONDS, fork_delay.WAIT_SECONDS = sys.argv[1], float(sys.argv[2]), 1000
server = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=lambda: quorate.connect(url % server.getsockname()[1]).get("key"), daemon=True).start()
connection, _ = server.accept()
server.close()
if url.startswith("postgresql"):
    connection.recv(8, socket.MSG_WAITALL)
    connection.send(b"S")
assert connection.recv(2) == b"\x16\x03"

def end_handshake(seconds):
    connection.close()
    time.sleep(seconds)

fork_delay.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=end_handshake)
if os.fork() == 0:
    print("waited" if connection.fileno() == -1 else "did not wait", flush=True)
os._exit(0)
"""


def fork_during_handshake(url, tls_seconds):
    command = [sys.executable, "-c", PROGRAM, url, str(tls_seconds)]
    return subprocess.check_output(command, text=True, timeout=100).strip()


@pytest.mark.parametrize("scheme", ["etcd", "consul", "zookeeper", "postgresql"])
def test_fork_waits_for_a_handshake(scheme, tmp_path):
    options = "" if scheme == "postgresql" else f"?ca={Tls(tmp_path).authority}"
    assert fork_during_handshake(f"{scheme}://anna:secret@127.0.0.1:%d{options}", 1000) == "waited"


def test_fork_does_not_wait_for_a_server_that_stays_silent():
    assert fork_during_handshake("postgresql://anna@127.0.0.1:%d", 0) == "did not wait"
