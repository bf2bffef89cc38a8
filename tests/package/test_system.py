"""What differs between systems is in one place for each language, and the fallbacks work as the calls of Linux do."""

from __future__ import annotations

import errno
import os
import re
import resource
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from polling import until
from quorate._process import system
from quorate.storage import descriptors

TREE = Path(__file__).parents[2]
DIFFERENCES = re.compile(
    r"__linux__|__APPLE__|sys\.platform|\bos\.(fsync|fdatasync|waitid|posix_f\w+)\b|hasattr\(os\b|CLOCK_BOOTTIME"
    r'|"TCP_KEEPIDLE"|pthread_create|pthread_cond_timedwait\(|"f(data)?sync"\('
)


@pytest.fixture(params=["this build", "fallback"])
def either_system(request, monkeypatch):
    if request.param == "fallback":
        monkeypatch.setattr(system, "USES_LINUX", False)
        monkeypatch.setattr(descriptors, "HAS_EVENTFD", False)


def test_only_two_files_know_the_differences():
    sources = [*TREE.glob("csrc/*.[ch]"), *TREE.glob("src/quorate/**/*.p[yx]*")]
    knowing = {
        path.relative_to(TREE).as_posix()
        for path in sources
        if path.suffix != ".pyc"
        and "torture" not in path.parts  # it injects faults with the tools of Linux
        and DIFFERENCES.search(path.read_text(encoding="utf-8"))
    }
    assert knowing == {"csrc/system.h", "src/quorate/_process/system.py"}


@pytest.mark.parametrize("data_only", [False, True])
def test_sync_reports_the_error_of_the_system(tmp_path, data_only):
    with (tmp_path / "file").open("wb") as file:
        system.sync_file(file.fileno(), data_only=data_only)
    with pytest.raises(OSError, match="Bad file descriptor"):
        system.sync_file(-1, data_only=data_only)


def test_kept_port_refuses_connections_until_a_server_listens(either_system):
    with system.keep_port("127.0.0.1") as kept:
        address = kept.getsockname()
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
        for _ in range(2):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(address)
            with socket.create_server(address), socket.create_connection(address):
                with pytest.raises(OSError) as refusal:
                    system.keep_port(*address)
                assert refusal.value.errno == errno.EADDRINUSE


def test_notifier_is_readable_from_a_write_until_the_next_read(either_system):
    reading, writing = descriptors.open_notifier()
    try:
        os.write(writing, (1).to_bytes(8, sys.byteorder))
        assert os.read(reading, 64)
        with pytest.raises(BlockingIOError):
            os.read(reading, 64)
    finally:
        for descriptor in {reading, writing}:
            os.close(descriptor)


def test_descriptor_limit_stays_within_what_macos_accepts(monkeypatch):
    limits = []
    monkeypatch.setattr(system, "USES_LINUX", False)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limit: limits.append(limit[0]))
    for wanted in (100, 9_000, 1_000_000):
        system.raise_descriptor_limit(wanted)
    assert limits == [9_000, 10_240]


@pytest.mark.parametrize(("ending", "code"), [("exit 0", 0), ("exit 7", 7), ("kill -9 $$", -9)])
def test_child_is_reported_as_running_then_stopped_then_ended(either_system, ending, code):
    states = []

    def has_changed():
        states.append(system.poll_child(child.pid))
        return states[-1] != "running"

    with subprocess.Popen(["sh", "-c", f"read line; {ending}"], stdin=subprocess.PIPE) as child:
        assert not has_changed()
        os.kill(child.pid, signal.SIGSTOP)
        try:
            until(has_changed)
            assert states[-1] == "stopped"
            assert not has_changed()
        finally:
            os.kill(child.pid, signal.SIGCONT)
        child.stdin.close()
        until(has_changed)
        assert states[-1] == code


@pytest.mark.parametrize("is_released", [False, True])
def test_guard_kills_a_stopped_child_unless_it_was_released(is_released):
    """The guarded process is a child of the test here, so that the test gets its exit code."""
    with subprocess.Popen(["sleep", "1000"]) as child:
        try:
            child.send_signal(signal.SIGSTOP)
            program = (
                "import os; from quorate._process import system; system.USES_LINUX = False\n"
                f"guard = system.ChildGuard({child.pid})\n"
                f"if {is_released}: guard.release(); guard.release()\n"
                "os.killpg(0, 9)"
            )
            assert subprocess.run([sys.executable, "-c", program], start_new_session=True).returncode == -signal.SIGKILL
            if is_released:
                child.terminate()
                child.send_signal(signal.SIGCONT)
            assert child.wait(40) == (-signal.SIGTERM if is_released else -signal.SIGKILL)
        finally:
            child.kill()


def test_child_whose_parent_has_gone_already_is_killed():
    program = "import sys; from quorate._process.system import die_with_parent; die_with_parent(int(sys.argv[1]))"
    codes = [subprocess.run([sys.executable, "-c", program, str(parent)]).returncode for parent in (os.getpid(), -1)]
    assert codes == [0, -signal.SIGKILL]


def test_private_file_is_in_memory_on_linux(either_system):
    with system.private_file(b"key") as path:
        assert Path(path).read_bytes() == b"key"
        assert os.path.realpath(path).startswith("/memfd:") == system.USES_LINUX
