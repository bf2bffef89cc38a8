"""What differs between operating systems, for all Python code. csrc/system.h does the same for native code.

Linux has its own calls for many jobs, and every other system gets a fallback from POSIX. A build with
QUORATE_PORTABLE=1 uses these fallbacks on Linux too, so that the tests can run them.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import re
import resource
import select
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, Literal, Protocol, final

from quorate._process.forks import after_fork
from quorate._process.system_calls import USES_LINUX, forget_cached, sync_file

__all__ = [
    "HAS_EVENTFD",
    "SOCKET_PATH_BYTES_MAX",
    "TCP_KEEPIDLE",
    "USES_LINUX",
    "ChildGuard",
    "GroupTie",
    "count_cores",
    "die_with_parent",
    "exchange_names",
    "expand_home",
    "find_siblings",
    "forget_cached",
    "identify_network",
    "is_in_memory",
    "keep_port",
    "lease_clock",
    "lock_directory",
    "may_have_children",
    "poll_child",
    "private_file",
    "raise_descriptor_limit",
    "release_free_memory",
    "sync_file",
    "temporary_parent",
    "thread_clock",
    "unlock_directory",
    "wait_readable",
    "wait_stopped",
]

_IS_MACOS: Final = sys.platform == "darwin"

HAS_EVENTFD: Final = USES_LINUX and hasattr(os, "eventfd")
SOCKET_PATH_BYTES_MAX: Final = 107 if USES_LINUX else 103
"""The longest path of a Unix socket."""
TCP_KEEPIDLE: Final = "TCP_KEEPALIVE" if _IS_MACOS else "TCP_KEEPIDLE"
"""The name in :mod:`socket` of the option for the seconds before the first keepalive probe."""

_LEASE_CLOCK: Final[int] = getattr(time, "CLOCK_MONOTONIC_RAW" if _IS_MACOS else "CLOCK_BOOTTIME")
_MACOS_DESCRIPTORS_MAX: Final = 10_240  # OPEN_MAX
_PR_SET_PDEATHSIG: Final = 1
_MFD_CLOEXEC: Final = 1
_F_OFD_GETLK: Final = 36  # builds of Python for old systems lack these names
_F_OFD_SETLK: Final = 37
_RECORD_LOCK: Final = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid
_LOCK_ATTEMPTS: Final = 5
_POLL_MILLISECONDS_MAX: Final = 2**31 - 1

_prctl = _renameat2 = _malloc_trim = _memfd_create = None
if USES_LINUX:
    with contextlib.suppress(OSError, AttributeError):
        # Looked up now, because loading a library between fork and exec can deadlock.
        _prctl = ctypes.CDLL(None).prctl
        _malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only in glibc
        _memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)  # some builds of Python lack it in `os`
        _renameat2 = ctypes.CDLL(None).renameat2  # older versions of musl lack it


def lease_clock() -> float:
    """Return the time of a clock that all processes share and that keeps running while the machine is suspended."""
    return time.clock_gettime(_LEASE_CLOCK)


def thread_clock() -> Callable[[], float | None]:
    """Return a function that reads the current thread's processor time.

    Any thread may call that function. It returns None if the time is unavailable.
    """
    clock = time.pthread_getcpuclockid(threading.get_ident()) if USES_LINUX else None

    def read() -> float | None:
        try:
            return None if clock is None else time.clock_gettime(clock)
        except OSError:  # the thread has ended
            return None

    return read


# Files and sockets


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


def wait_readable[Source: int | _HasDescriptor](sources: Sequence[Source], seconds: float) -> list[Source]:
    """Return the sources that have input or have reached their end. Wait for one up to ``seconds`` (at most 24 days).

    Unlike ``select.select``, it also accepts descriptors above 1,023.
    """
    by_descriptor = {source if isinstance(source, int) else source.fileno(): source for source in sources}
    poll = select.poll()
    for descriptor in by_descriptor:
        poll.register(descriptor, select.POLLIN)
    milliseconds = min(max(seconds, 0.0) * 1000, _POLL_MILLISECONDS_MAX)
    return [by_descriptor[descriptor] for descriptor, _ in poll.poll(milliseconds)]


def expand_home(path: str | os.PathLike[str]) -> str:
    """Expand ``~`` at the start of a path, as a shell does, unless a file with that literal name exists."""
    return os.fspath(path) if os.path.lexists(path) else os.path.expanduser(path)


def exchange_names(one: os.PathLike[str], other: os.PathLike[str]) -> bool:
    """Exchange two names in one step. Return False if the system cannot."""
    here, exchange = -100, 2  # AT_FDCWD, RENAME_EXCHANGE
    return _renameat2 is not None and _renameat2(here, os.fsencode(one), here, os.fsencode(other), exchange) == 0


def lock_directory(descriptor: int) -> None:
    """Lock an open directory until it is closed. Raises BlockingIOError if it is locked through another descriptor.

    Scripts use flock(1) on directories, so Linux takes a record lock, which is independent of that. A directory can
    only get a shared one. So each caller takes its own, and keeps it if it then sees no other. Two callers may see each
    other, which is why they try again after a random pause.
    """
    if not USES_LINUX:  # the two kinds of locks exclude each other there
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return

    def request(command: int, kind: int) -> int:
        answer = fcntl.fcntl(descriptor, command, _RECORD_LOCK.pack(kind, os.SEEK_SET, 0, 0, 0))
        return int(_RECORD_LOCK.unpack(answer)[0])

    for _ in range(_LOCK_ATTEMPTS):
        request(_F_OFD_SETLK, fcntl.F_RDLCK)
        if request(_F_OFD_GETLK, fcntl.F_WRLCK) == fcntl.F_UNLCK:
            return
        request(_F_OFD_SETLK, fcntl.F_UNLCK)
        time.sleep(os.urandom(1)[0] / 50_000)  # up to 5 ms
    raise BlockingIOError


def unlock_directory(descriptor: int) -> None:
    """Undo `lock_directory`, even if another process has a copy of the descriptor."""
    if USES_LINUX:
        fcntl.fcntl(descriptor, _F_OFD_SETLK, _RECORD_LOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))
    else:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def raise_descriptor_limit(wanted: int) -> None:
    """Raise the limit of open files to ``wanted``, or as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if not USES_LINUX:  # macOS begins with 256, and may refuse more than this although it reports no hard limit
        limit = min(limit, _MACOS_DESCRIPTORS_MAX)
    if soft != resource.RLIM_INFINITY and soft < limit:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def identify_network() -> str:
    """Return an id of this machine and network namespace, or an empty string if they are unknown."""
    if not USES_LINUX:  # there are no network namespaces
        return socket.gethostname()
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as boot:
            # The host name is included because the clones of a running virtual machine have the same boot id.
            return f"{socket.gethostname()} {boot.read().strip()} {os.readlink('/proc/self/ns/net')}"
    except OSError:
        return ""


def keep_port(host: str, port: int = 0) -> socket.socket:
    """Return a socket that keeps the system from giving an IPv4 port away. With 0, the system chooses the port.

    A server with SO_REUSEADDR can listen on the port all the same. Until one does, connections are refused.
    Raises OSError if the port is in use.
    """
    with contextlib.ExitStack() as stack:
        bound = stack.enter_context(socket.socket())
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind((host, port))
        if USES_LINUX:
            stack.pop_all()
            return bound
        # macOS lets a second socket bind an address only if the first one is connected, so accept a connection.
        bound.listen()
        with socket.create_connection(bound.getsockname()):
            return bound.accept()[0]


# Child processes


def count_cores() -> int:
    """Return how many cores this process may use."""
    return len(os.sched_getaffinity(0)) if USES_LINUX else os.cpu_count() or 1


def release_free_memory(*, above: int) -> None:
    """Return free memory to the system if this process has more than ``above`` bytes of its own.

    glibc keeps a freed block for the thread that allocated it, even if that thread never needs so much again.
    """
    if _malloc_trim is not None:
        with contextlib.suppress(OSError), open("/proc/self/statm", "rb") as file:
            resident, shared = map(int, file.read().split()[1:3])
            if (resident - shared) * resource.getpagesize() > above:
                _malloc_trim(ctypes.c_size_t(0))


def is_in_memory(path: str | os.PathLike[str]) -> bool:
    """Return whether the files in a directory take memory, as on tmpfs. The directory need not exist yet."""
    path = os.path.realpath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    with contextlib.suppress(OSError), open("/proc/self/mountinfo", "rb") as mounts:
        device = os.stat(path).st_dev
        line = rb"(?m)^\S+ \S+ %d:%d .* - (tmpfs|ramfs) " % (os.major(device), os.minor(device))
        return re.search(line, mounts.read()) is not None
    return False


def temporary_parent() -> str:
    """Return the directory for temporary files. A container with a read-only root has only /dev/shm."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        return "/dev/shm"


@contextlib.contextmanager
def private_file(content: bytes) -> Iterator[str]:
    """Yield a path at which this process can read ``content``. On Linux it is in memory, and needs no directory."""
    can_use_memory = USES_LINUX and os.access("/proc/self/fd", os.X_OK)
    if can_use_memory and _memfd_create and (descriptor := _memfd_create(b"quorate", _MFD_CLOEXEC)) >= 0:
        with open(descriptor, "wb") as memory:
            memory.write(content)
            memory.flush()
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(dir=temporary_parent()) as file:
            file.write(content)
            file.flush()
            yield file.name


def die_with_parent(parent: int) -> None:
    """Exit if the parent has exited. Linux also kills this process when that happens later, even if it is stopped.

    Linux watches the thread that started this process, so that thread must live as long as the process. Other systems
    need a :class:`ChildGuard` in the parent.
    """
    if _prctl is not None:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os.kill(os.getpid(), signal.SIGKILL)


@final
class GroupTie:
    """Lets Linux kill a process group as a part of this process's exit, before anyone else can learn of that exit.

    This process has both ends of a pipe. When the kernel closes one of them, it sends SIGKILL to the owner of the
    other. So a forked child has to :meth:`close` its copies.
    """

    def __init__(self) -> None:
        self._ends = list(os.pipe())

    def attach(self, group: int) -> None:
        """Choose the group. A forked child may do so."""
        if sys.platform == "linux":
            for end in self._ends:
                fcntl.fcntl(end, fcntl.F_SETOWN, -group)
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def release(self) -> None:
        """End the tie, and leave the group alone."""
        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETFL, 0)
        self.close()

    def close(self) -> None:
        """Close this process's ends of the pipe. May be called again."""
        while self._ends:
            os.close(self._ends.pop())


@final
class ChildGuard:
    """Kills a child when this process ends without :meth:`release`, even if the child is stopped or hangs.

    The guard is a shell that waits for the end of a pipe. Linux needs none for a child that calls
    :func:`die_with_parent`; pass ``always`` for other children. Release the guard as soon as the child's exit code is
    collected, because another process may get its id after that. A negative ``child`` names a process group.
    """

    def __init__(self, child: int, *, always: bool = False) -> None:
        self._shell: subprocess.Popen[bytes] | None = None
        if always or not USES_LINUX:
            with contextlib.suppress(FileNotFoundError):  # a minimal container has no shell
                self._shell = subprocess.Popen(
                    ["/bin/sh", "-c", 'trap "" TERM; read -r line; kill -s KILL -- "$1"', "quorate-guard", str(child)],
                    stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env={},
                    start_new_session=True,  # signals for the group of this process must not end it
                )  # fmt: skip
                _guards.add(self)

    def release(self) -> None:
        """End the guard and leave the child alone. May be called again."""
        shell, self._shell = self._shell, None
        if shell is not None:
            with shell:  # closes the pipe, and waits
                shell.kill()
                shell.wait()

    def __del__(self) -> None:
        self.release()  # or the end of the pipe would kill the child

    def _leave_to_parent(self) -> None:
        """In a fork, close the inherited pipe. Otherwise the guard would also wait for the end of the fork."""
        shell, self._shell = self._shell, None
        if shell is not None and shell.stdin is not None:
            shell.stdin.close()
            shell.poll()  # finds that the shell is not a child of this process


def _leave_guards_to_parent() -> None:
    for guard in list(_guards):
        guard._leave_to_parent()


_guards: weakref.WeakSet[ChildGuard] = weakref.WeakSet()
after_fork(_leave_guards_to_parent)


def may_have_children() -> bool:
    """Return False if this process certainly has no child. Only Linux can check without reaping a child."""
    try:
        if USES_LINUX:
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def poll_child(child: int) -> int | Literal["running", "stopped"]:
    """Return the exit code of a child as :mod:`subprocess` does, or its state. Each stop is reported once.

    The exit code stays to be collected, so the child's id is not reused yet.
    """
    if ended := os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        return ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status
    with contextlib.suppress(ChildProcessError):  # it has just exited
        if os.waitid(os.P_PID, child, os.WSTOPPED | os.WNOHANG):
            return "stopped"
    return "running"


def wait_stopped(child: int, seconds: float) -> None:
    """Wait until a child has stopped or ended, but at most ``seconds``. Its next ``os.waitpid`` still reports that."""
    deadline = time.monotonic() + seconds
    options = os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT
    with contextlib.suppress(ChildProcessError):  # another thread has collected its exit code
        while not os.waitid(os.P_PID, child, options) and time.monotonic() < deadline:
            time.sleep(0.001)


def find_siblings() -> dict[int, float]:
    """Return the ages in seconds of the other workers of the server that has started this process, by their ids.

    They have this parent, and either this command or, like this process, the parent's own program. A forked worker may
    change its command line, as under uWSGI's --auto-procname. Without /proc, none are found.
    """
    ages = {}
    with contextlib.suppress(OSError):
        own_command, is_forked = _command_of(os.getpid()), _is_forked(os.getpid())
        lists = Path(f"/proc/{os.getppid()}/task").glob("*/children")
        for sibling in {int(word) for children in lists for word in children.read_bytes().split()} - {os.getpid()}:
            with contextlib.suppress(OSError):  # it has just ended
                command = _command_of(sibling)
                if command and (command == own_command or (is_forked and _is_forked(sibling))):
                    ages[sibling] = _age_of(sibling)
    return ages


def _command_of(process: int) -> bytes:
    """Return the command line, without the descriptors that multiprocessing writes there. A zombie has none."""
    return re.sub(rb"(tracker_fd|pipe_handle)=\d+", b"", Path(f"/proc/{process}/cmdline").read_bytes())


def _stat_of(process: int) -> list[bytes]:
    """Return the fields of proc_pid_stat(5) after the name."""
    return Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()


def _is_forked(process: int) -> bool:
    """Return whether a process has started no program since its fork."""
    return bool(int(_stat_of(process)[6]) & 0x40)  # PF_FORKNOEXEC in `flags`


def _age_of(process: int) -> float:
    started_at = int(_stat_of(process)[19]) / os.sysconf("SC_CLK_TCK")  # `starttime`
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_at
