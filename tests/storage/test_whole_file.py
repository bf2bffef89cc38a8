"""Files that appear whole or not at all."""

import errno
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorate.errors import InvalidArgument
from quorate.storage.whole_file import whole_file

WRITER = """
import pathlib, sys
from quorate.storage.whole_file import whole_file
with whole_file(pathlib.Path("file"), replace=True) as temporary:
    temporary.write_text("new")
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("has_links", [True, False])
def test_only_one_of_two_writers_gets_the_name(tmp_path, monkeypatch, has_links):
    def refuse(*arguments):
        raise OSError(errno.EPERM, "no hard links")

    def write(text):
        with whole_file(tmp_path / "file") as temporary:
            temporary.write_text(text)
            both_have_written.wait(60)
        return text

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    both_have_written = threading.Barrier(2)
    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, text) for text in "ab"]
    winner, loser = sorted(writers, key=lambda writer: writer.exception() is not None)
    assert isinstance(loser.exception(), InvalidArgument)
    assert [(path.read_text(), path.stat().st_mode & 0o777) for path in tmp_path.iterdir()] == [
        (winner.result(), 0o600)
    ]


@pytest.mark.parametrize(
    ("prefix", "numbers", "code", "text"),
    [
        (["env", "--default-signal"], [signal.SIGTERM], 143, "old"),
        (["env", "--default-signal"], [signal.SIGHUP, signal.SIGTERM, signal.SIGHUP], None, "old"),
        (["nohup"], [signal.SIGHUP], 0, "new"),
    ],
)
def test_signal_leaves_no_partial_file(tmp_path, prefix, numbers, code, text):
    (tmp_path / "file").write_text("old")
    command = [*prefix, sys.executable, "-c", WRITER]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        for number in numbers:
            writer.send_signal(number)
    assert code in (None, writer.returncode)
    assert [path.read_text() for path in tmp_path.iterdir()] == [text]


def test_replacing_keeps_a_symbolic_link_and_refuses_a_pipe(tmp_path):
    (tmp_path / "link").symlink_to("x" * 255)
    with whole_file(tmp_path / "link", replace=True) as temporary:
        temporary.write_text("new")
    assert (tmp_path / ("x" * 255)).read_text() == "new"
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InvalidArgument, match="regular file"), whole_file(tmp_path / "pipe", replace=True):
        pass
