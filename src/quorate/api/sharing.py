"""One node for all processes of a host that name the same data directory, as the workers of a web server do.

The process that holds the lock on the file SHARE runs the node. The others wait for that lock, each in a thread, so
that one of them takes over when the holder ends, however it ends. All of them use the node through a Unix socket in the
directory.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import socket
import threading
import time
import weakref
from typing import Final, final

from quorate._forks import after_fork, resume_in_child
from quorate._inherited import DaemonThread
from quorate._paths import real_directory, real_socket
from quorate._system import SOCKET_PATH_BYTES_MAX
from quorate.client.background import dispatcher_of
from quorate.engine.interrupts import guarded
from quorate.errors import ConfigError, QuorateError
from quorate.node.node import NativeNode
from quorate.storage import layout
from quorate.storage.descriptors import above_standard
from quorate.storage.directory import PRIVATE

__all__ = ["Sharing", "socket_path"]

START_SECONDS: Final = 2.0
"""How long the new holder tries to start the node: the data may stay locked for an instant after its process ended."""
RETRY_SECONDS: Final = 1.0
"""Between two attempts to take over, if the node cannot be started."""

_log = logging.getLogger("quorate.node")
_living: Final[weakref.WeakSet[Sharing]] = weakref.WeakSet()


def socket_path(data_dir: str | os.PathLike[str] | None) -> str:
    """Where the processes reach their node. Raises ConfigError if there cannot be a socket."""
    if data_dir is None:
        raise ConfigError("a shared node keeps its data in a directory: pass data_dir=")
    path = real_socket(os.path.join(os.path.abspath(data_dir), layout.SOCKET))
    size = len(os.fsencode(path))
    if size > SOCKET_PATH_BYTES_MAX:
        raise ConfigError(
            f"the socket {path!r} of a shared node has a path of {size} bytes, and the system allows "
            f"{SOCKET_PATH_BYTES_MAX}; choose a shorter data_dir"
        )
    return path


@final
class Sharing:
    """Runs ``node`` in this process while no other one does."""

    def __init__(self, node: NativeNode, data_dir: str | os.PathLike[str]) -> None:
        self.wanted = False
        self._node: Final = node
        self._directory: Final = real_directory(data_dir)
        self._socket: Final = socket_path(data_dir)
        node.pin_paths()  # its first start in this process may be days away
        self._lock = -1
        self._waiting_descriptors: Final[set[int]] = set()
        """The descriptors on which this process waits for the lock.

        A forked child closes its copies, which would otherwise keep the lock held after the parent has died.
        """
        self._turn = guarded(threading.RLock())
        _living.add(self)

    def start(self) -> None:
        """Run the node, or wait in the background until it is this process's turn to run it.

        Raises ConfigError or StorageError if it is our turn, and the node cannot start.
        """
        self._run_or_wait()
        self._node.warn_of_secret()

    def _run_or_wait(self) -> None:
        with self._turn:
            if self.wanted:
                return
            self._directory.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
            self.wanted = True
            try:
                if self._take(fcntl.LOCK_EX | fcntl.LOCK_NB):
                    self._run()
                    return
            except BaseException as error:
                self._give_back()
                if not (isinstance(error, ConfigError) and self._runs_elsewhere()):
                    self.wanted = False
                    raise
            self._wait()

    def stop(self) -> None:
        """Stop the node if it runs here; another process takes it over."""
        with self._turn:
            self.wanted = False
            self._node.stop()
            self._give_back()

    def _runs_elsewhere(self) -> bool:
        """Return whether a process answers at the socket. It may hold the lock on a SHARE that was deleted."""
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(RETRY_SECONDS)
            probe.connect(self._socket)
            return True
        return False

    def _wait(self) -> None:
        DaemonThread(self._take_over, "quorate-shared").start()

    def _take(self, how: int) -> bool:
        lock = above_standard(os.open(self._directory / layout.SHARE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        self._waiting_descriptors.add(lock)
        try:
            fcntl.flock(lock, how)
        except OSError as error:
            self._waiting_descriptors.remove(lock)
            os.close(lock)
            if isinstance(error, BlockingIOError):
                return False
            raise ConfigError(
                f"the file system of {self._directory} has no locks ({error.strerror}); put data_dir on a local disk"
            ) from None
        self._lock = lock
        self._waiting_descriptors.remove(lock)
        return True

    def _give_back(self) -> None:
        lock, self._lock = self._lock, -1
        if lock >= 0:
            os.close(lock)

    def _run(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                self._node.start_without_logging()
                break
            except ConfigError:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(0.01)
        dispatcher_of(self._node._running()).listen(self._hear)

    def _hear(self, notice: tuple[object, ...]) -> None:
        if notice != ("state", "stopped"):
            return
        while self._node.is_live and not self._node.running:  # it restarts by itself, as for a recovery
            time.sleep(0.01)
        with self._turn:
            if self._node.running:
                dispatcher_of(self._node._running()).listen(self._hear)
            elif self.wanted:  # it has failed, for example because its disk is full
                self._give_back()
                self._wait()

    def _take_over(self) -> None:
        while self.wanted:
            try:
                self._take(fcntl.LOCK_EX)
                with self._turn:
                    if not self.wanted:
                        self._give_back()
                        return
                    self._node.is_taking_over = True
                    try:
                        self._run()
                    finally:
                        self._node.is_taking_over = False
                # Log without the lock, for which a handler of the program may be waiting.
                _log.info("process %d runs the shared node %s", os.getpid(), self._node.name)
                self._node.warn_of_secret()
                return
            except (QuorateError, OSError) as error:  # noqa: PERF203
                self._give_back()
                if not self._runs_elsewhere():
                    _log.warning("cannot take over the shared node %s: %s", self._node.name, error)
                    time.sleep(RETRY_SECONDS)
                while self.wanted and self._runs_elsewhere():
                    time.sleep(RETRY_SECONDS)

    def begin_in_child(self) -> None:
        """In a forked child, which has neither the node nor the lock of its parent."""
        self._turn = guarded(threading.RLock())
        for lock in self._waiting_descriptors - {self._lock}:
            os.close(lock)
        self._waiting_descriptors.clear()
        self._give_back()
        if self.wanted:
            resume_in_child(self._wait)


def _begin_in_child() -> None:
    for sharing in list(_living):
        sharing.begin_in_child()


after_fork(_begin_in_child)
