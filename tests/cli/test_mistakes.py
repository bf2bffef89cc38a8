"""The ten most likely mistakes of a new user. Each message says what to do.

The two others, a missing compiler and missing headers of Python, are in ``tests/package/test_setup.py``.
"""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.running import PATIENCE, QUORATE, Command


def fails(*arguments: str, cwd: Path) -> str:
    """Run a command that cannot work, and return what it prints."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    done = subprocess.run(
        [*QUORATE, *arguments], cwd=cwd, env=clean, capture_output=True, text=True, timeout=PATIENCE, check=False
    )
    assert done.returncode in (1, 2), done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return " ".join(done.stderr.split())


@pytest.fixture
def port() -> Iterator[int]:
    """The port of another program that listens."""
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        yield other.getsockname()[1]


def test_missing_url_is_explained(tmp_path: Path) -> None:
    output = fails("get", "key", cwd=tmp_path)
    assert "set QUORATE_URL" in output
    assert "`quorate up`" in output


def test_unreachable_cluster_is_explained(tmp_path: Path) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"quorate://127.0.0.1:{unused.getsockname()[1]}"
        output = fails("get", "key", "--url", url, "--timeout", "0.5", cwd=tmp_path)
    assert "connection refused" in output
    assert "`quorate up` starts one on this machine" in output


def test_advice_for_a_unix_socket_is_not_to_start_another_cluster(tmp_path: Path) -> None:
    output = fails("get", "key", "--url", "unix:socket", "--timeout", "0.5", cwd=tmp_path)
    assert "the process that listens on this socket" in output
    assert "quorate up" not in output


def test_port_in_use_is_explained(tmp_path: Path, port: int) -> None:
    assert "another --port" in fails("up", "--port", str(port), cwd=tmp_path)
    serve = ("serve", "--name", "a", "--members", f"a=127.0.0.1:{port}", "--data-dir", "a")
    assert "choose another port" in fails(*serve, cwd=tmp_path)


def test_data_directory_of_another_version_is_explained(tmp_path: Path) -> None:
    with Command("up", "--nodes", "1", "--dir", "old", "--port", "0", "--", "true", cwd=tmp_path) as command:
        assert command.process.wait(PATIENCE) == 0
    assert "omit --nodes" in fails("up", "--nodes", "3", "--dir", "old", "--port", "0", cwd=tmp_path)


def test_wrong_node_name_is_explained(tmp_path: Path) -> None:
    serve = ("serve", "--name", "x", "--members", "a=127.0.0.1:1,b=127.0.0.1:2", "--data-dir", "x")
    assert "is not one of the members a, b" in fails(*serve, cwd=tmp_path)


def test_read_only_directory_is_explained(tmp_path: Path) -> None:
    serve = ("serve", "--name", "a", "--listen", "unix:a", "--data-dir", "/sys/quorate")
    assert "choose another --data-dir" in fails(*serve, cwd=tmp_path)


def test_directory_in_use_is_explained(tmp_path: Path) -> None:
    serve = ("serve", "--name", "a", "--data-dir", "a", "--listen")
    with Command(*serve, "unix:one", cwd=tmp_path) as command:
        command.line("started")
        assert "open in another process" in fails(*serve, "unix:two", cwd=tmp_path)


def test_member_list_copied_from_the_manual_is_explained(tmp_path: Path) -> None:
    members = "a=192.0.2.1:7400,b=192.0.2.2:7400,c=192.0.2.3:7400"  # addresses reserved for documentation
    serve = ("serve", "--name", "a", "--members", members, "--data-dir", "a")
    assert "--insecure" in fails(*serve, cwd=tmp_path)
    output = fails(*serve, "--insecure", cwd=tmp_path)
    assert "not an address of this machine" in output
    assert "this machine's address" in output
