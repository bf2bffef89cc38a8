"""Parsing and listening: which files a Unix socket may replace, and the errors for an address that is in use."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.engine.addresses import join_address, listen_on, parse_address, split_address
from quorate.errors import ConfigError


@pytest.fixture(autouse=True)
def in_short_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The path of a Unix socket has at most 107 bytes."""
    monkeypatch.chdir(tmp_path)


def test_listening_does_not_replace_a_regular_file() -> None:
    notes = Path("notes.txt")
    notes.write_text("remember the milk", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"notes\.txt exists and is not a socket"):
        listen_on(parse_address("unix:notes.txt"))
    assert notes.read_text(encoding="utf-8") == "remember the milk"


def test_listening_does_not_replace_directories_pipes_and_links() -> None:
    Path("folder").mkdir()
    os.mkfifo("pipe")
    Path("target").touch()
    Path("link").symlink_to("target")
    Path("dangling").symlink_to("nowhere")
    for name in ("folder", "pipe", "link", "dangling"):
        with pytest.raises(ConfigError, match="is not a socket"):
            listen_on(parse_address(f"unix:{name}"))
        assert os.path.lexists(name)


def test_listening_replaces_the_socket_of_a_killed_node() -> None:
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind("node.sock")
    with listen_on(parse_address("unix:node.sock")) as listener, socket.socket(socket.AF_UNIX) as client:
        client.connect("node.sock")
        client.sendall(b"hello")
        with listener.accept()[0] as connection:
            assert connection.recv(5) == b"hello"


def test_port_used_by_another_process_is_refused() -> None:
    program = (
        "import socket, sys; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1]); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-uc", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        port = int(other.stdout.readline())
        with pytest.raises(ConfigError, match="already in use by another program"):
            listen_on(parse_address(f"127.0.0.1:{port}"))
        other.communicate()


def test_listening_does_not_replace_a_socket_that_is_in_use() -> None:
    with socket.socket(socket.AF_UNIX) as busy, socket.socket(socket.AF_UNIX) as client:
        busy.bind("node.sock")
        busy.listen()
        with pytest.raises(ConfigError, match=r"unix:node\.sock is already in use in this process"):
            listen_on(parse_address("unix:node.sock"))
        client.connect("node.sock")


@pytest.mark.parametrize("text", ["Web1:80", "İzmir:80", "[FD00::1]:7400", "[fe80::1%eth0]:1", "%2Ftmp:5432", "a@b:1"])
def test_address_keeps_its_spelling(text: str) -> None:
    host, port = split_address(text)
    assert port is not None
    assert join_address(host, port) == str(parse_address(text)) == text


@pytest.mark.parametrize(
    "text", ["h:", "h:http", "h:65536", "h:-1", "h: 1", "::1", "::1:80", "[::1", "[a:b]:1", "[::1]x"]
)
def test_malformed_address_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="expected host:port"):
        parse_address(text, default_port=7400)
