"""A fork waits while another thread is in OpenSSL, whose locks the child would inherit, but never for a server."""

import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from backends.servers import Tls
from polling import until
from quorate._process import fork_delay
from quorate.engine.handshakes import start_tls

SCHEMES = ["etcd", "consul", "zookeeper", "postgresql"]
PROGRAM = r"""
import os, socket, sys, threading, time, types
import quorate
from quorate._process import fork_delay

url, paused_call = sys.argv[1:]
is_paused, fork_has_waited = threading.Event(), threading.Event()
server = socket.create_server(("127.0.0.1", 0))

def pause(frame, event, function):
    if event == "c_call" and function.__qualname__.endswith(paused_call):
        is_paused.set()
        fork_has_waited.wait()

def serve():
    global connection
    connection, _ = server.accept()
    if url.startswith("postgresql"):
        connection.recv(8, socket.MSG_WAITALL)
        connection.send(b"S")

def wait_in_fork(seconds):
    fork_has_waited.set()
    time.sleep(seconds)

fork_delay.time = types.SimpleNamespace(monotonic=lambda: 0, sleep=wait_in_fork)
threading.Thread(target=serve).start()
threading.setprofile(pause)
threading.Thread(target=lambda: quorate.connect(url % server.getsockname()[1], timeout=100).get("key")).start()
is_paused.wait()
if os.fork() == 0:
    print(fork_has_waited.is_set(), flush=True)
os._exit(0)
"""


def does_fork_wait(url, paused_call):
    return subprocess.check_output([sys.executable, "-c", PROGRAM, url, paused_call], timeout=100) == b"True\n"


@pytest.mark.parametrize("call", ["load_verify_locations", "do_handshake"])
@pytest.mark.parametrize("scheme", SCHEMES)
def test_fork_waits_for_openssl(scheme, call, tmp_path):
    option = "sslmode=verify-ca&sslrootcert" if scheme == "postgresql" else "ca"
    assert does_fork_wait(f"{scheme}://anna:secret@127.0.0.1:%d?{option}={Tls(tmp_path).authority}", call)


def test_fork_waits_while_an_event_loop_begins_tls():
    assert does_fork_wait("postgresql://anna@127.0.0.1:%d", "_wrap_bio")


def test_silent_server_delays_no_fork():
    client, server = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, client, server:
        handshake = thread.submit(start_tls, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), client, "localhost")
        assert server.recv(2) == b"\x16\x03"
        until(lambda: not fork_delay._delaying)
        assert not handshake.done()
    assert isinstance(handshake.exception(), OSError)


def test_handshake_ends_with_the_timeout_of_its_socket():
    client, server = socket.socketpair()
    client.settimeout(0.01)
    with client, server, pytest.raises(TimeoutError, match="handshake"):
        start_tls(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), client, "localhost")


GREENLET_IN_HANDSHAKE = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import gevent, os, posix, socket, ssl, threading
from quorate.engine.handshakes import start_tls

near, server = socket.socketpair()
copy = near.dup()
threading.Thread(target=start_tls, args=(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), near, "db"), daemon=True).start()
server.recv(1)
if not os.fork():
    server.send(b"\\x16")
    gevent.socket.wait_read(copy.fileno(), 5)
    gevent.idle()
    copy.setblocking(False)
    print(copy.recv(1), flush=True)
    os._exit(0)
posix.wait()  # is not patched, so no greenlet of the parent runs meanwhile
os._exit(0)
"""


def test_child_under_gevent_leaves_a_handshake_to_its_parent():
    assert subprocess.check_output([sys.executable, "-c", GREENLET_IN_HANDSHAKE], timeout=100) == b"b'\\x16'\n"
