"""HAProxy in front of one port, with the settings of Patroni's example."""

import contextlib
import os
import shutil
import socket
import subprocess
import tempfile

import pytest

SETTINGS = """
global
    maxconn 100
listen forward
    mode tcp
    retries 2
    timeout connect 4s
    timeout client {idle}
    timeout server {idle}
    bind fd@{descriptor}
    server only {target}
"""


@contextlib.contextmanager
def haproxy(target, host="127.0.0.1", idle="30m"):
    """Yield an address that leads to ``target``."""
    program = shutil.which("haproxy", path=f"{os.environ['PATH']}:/usr/sbin") or pytest.skip("HAProxy is not installed")
    with socket.create_server((host, 0)) as port, tempfile.NamedTemporaryFile("w", encoding="ascii") as settings:
        settings.write(SETTINGS.format(descriptor=port.fileno(), target=target, idle=idle))
        settings.flush()
        with subprocess.Popen([program, "-db", "-f", settings.name], pass_fds=[port.fileno()]) as process:
            try:
                yield f"{host}:{port.getsockname()[1]}"
            finally:
                process.kill()
