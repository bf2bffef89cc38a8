"""One node for all processes of a host that name the same data directory, as the workers of a web server do.

The process that holds the lock on the file SHARE runs the node. The others wait for that lock, each in a thread, so
that one of them takes over when the holder ends, however it ends. All of them use the node through a Unix socket in the
directory.

A voter with ``peers`` steps aside only when its last process stops. So each process that has started it also holds
a shared lock on the file SHARERS, and a process is the last if it can lock this file exclusively.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import math
import os
import socket
import struct
import threading
import time
import weakref
from pathlib import Path
from typing import Final, final

from quorate._paths import real_directory, real_socket
from quorate._process.forks import after_fork, resume_in_child
from quorate._process.inherited import DaemonThread
from quorate._process.system import SOCKET_PATH_BYTES_MAX, find_siblings
from quorate.api.file_lock import FileLock
from quorate.client.background import dispatcher_of
from quorate.errors import ConfigError, QuorateError
from quorate.node.node import NativeNode, stop_in_order_at_end
from quorate.storage import layout
from quorate.storage.directory import PRIVATE

__all__ = ["Sharing", "socket_address", "socket_path"]

START_SECONDS: Final = 2.0
"""How long the new holder tries to start the node: the data may stay locked for an instant after its process ended."""
RETRY_SECONDS: Final = 1.0
"""Between two attempts to take over, if the node cannot be started."""
POLL_SECONDS: Final = 0.01
ARRIVAL_SECONDS: Final = 2.0
"""How long a node may still be asking its peers after a start. A process that takes over sooner has to ask again."""
RESPAWN_SECONDS: Final = 3.0
"""How long before or after the stop of a worker its server may start the replacement."""
IMPORT_SECONDS: Final = 20.0
"""How long that replacement may take to start the node. gunicorn kills a worker that is silent for 30 seconds."""
LEAVE_SECONDS: Final = 6.0
"""For replacing a voter. With RESPAWN_SECONDS before it and the node's end after it, a stop takes ten seconds."""
STOP_TIME: Final = struct.Struct("<d")
STOP_SLOTS: Final = 512
"""SHARERS has the times at which processes have stopped, each in the slot of its process id."""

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


def socket_address(path: str) -> str:
    """Return the address of a shared node's socket. Raises ConfigError if it belongs to another user."""
    for part in (*reversed(Path(path).parents), Path(path)):
        right = os.X_OK if part.is_dir() else os.W_OK
        if part.exists() and not os.access(part, right, effective_ids=True) and part.exists():  # a node may remove it
            try:
                owner = part.owner()
            except KeyError:
                owner = str(part.stat().st_uid)
            raise ConfigError(
                f"cannot reach the shared node: {part} belongs to the user {owner}, and this process has the user id "
                f"{os.geteuid()}. Give the directory to that user, and start the node as that user: with gunicorn's "
                "--user, leave out --preload"
            )
    return f"unix:{path}"


@final
class Sharing:
    """Runs ``node`` in this process while no other one does."""

    def __init__(self, node: NativeNode, data_dir: str | os.PathLike[str]) -> None:
        self.wanted = False
        self._node: Final = node
        self._directory: Final = real_directory(data_dir)
        self._socket: Final = socket_path(data_dir)
        node.pin_paths()  # its first start in this process may be days away
        self._lock: Final = FileLock(self._directory / layout.SHARE)
        self._presence: Final = FileLock(self._directory / layout.SHARERS)
        self._is_inherited = False  # whether only a parent of this process has called start()
        self._turn = threading.RLock()
        _living.add(self)

    # Start

    def start(self) -> None:
        """Run the node, or wait in the background until it is this process's turn to run it.

        Raises ConfigError or StorageError if it is our turn, and the node cannot start.
        """
        self._run_or_wait()
        stop_in_order_at_end(self)

    def _run_or_wait(self) -> None:
        with self._turn:
            if self.wanted:
                return
            self._node.check_secret()
            self._directory.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
            self.wanted, self._is_inherited = True, False
            try:
                if self._show_presence() and self._lock.take(fcntl.LOCK_EX | fcntl.LOCK_NB):
                    self._note_arrival()  # this process may be killed during the start
                    self._run(has_waited=False)
                    return
            except BaseException as error:
                self._lock.release()
                if not (isinstance(error, ConfigError) and self._runs_elsewhere()):
                    self._withdraw()
                    raise
            self._wait()

    def _show_presence(self) -> bool:
        """Let the other processes see this one. Return False if one of them is stopping the node as the last."""
        with self._turn:
            is_needed = self.wanted and self._node.leaves_at_stop and not self._presence.is_held
            return not is_needed or self._presence.take(fcntl.LOCK_SH | fcntl.LOCK_NB)

    def _runs_elsewhere(self) -> bool:
        """Return whether a process answers at the socket. It may hold the lock on a SHARE that was deleted."""
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(RETRY_SECONDS)
            probe.connect(self._socket)
            return True
        return False

    def _wait(self) -> None:
        DaemonThread(self._take_over, "quorate-shared").start()

    def _take_over(self) -> None:
        while self.wanted:
            try:
                while not self._show_presence():
                    time.sleep(POLL_SECONDS)
                self._lock.take(fcntl.LOCK_EX)
                with self._turn:
                    if not self.wanted:
                        self._lock.release()
                        return
                    if not self._lock.is_held:  # the program has called stop() and start() meanwhile
                        continue
                    self._run(has_waited=True)
                # Log without the lock, for which a handler of the program may be waiting.
                _log.info("process %d runs the shared node %s", os.getpid(), self._node.name)
                return
            except (QuorateError, OSError) as error:
                with self._turn:
                    self._lock.release()
                if not self._runs_elsewhere():
                    _log.warning("cannot take over the shared node %s: %s", self._node.name, error)
                    time.sleep(RETRY_SECONDS)
                while self.wanted and self._runs_elsewhere():
                    time.sleep(RETRY_SECONDS)

    def _run(self, *, has_waited: bool) -> None:
        try:
            self._node.is_taking_over = has_waited and self._seconds_since_arrival() > ARRIVAL_SECONDS
            self._start_node()
        finally:
            self._node.is_taking_over = False
            if not (has_waited and self._node.running):
                self._note_arrival()
        dispatcher_of(self._node._running()).listen(self._hear)

    def _note_arrival(self) -> None:
        """Give SHARE the time of a start that has failed, or that has followed no other process."""
        with contextlib.suppress(OSError):
            os.utime(self._lock.path)

    def _seconds_since_arrival(self) -> float:
        try:
            return time.time() - self._lock.path.stat().st_mtime
        except FileNotFoundError:
            return 0.0

    def _start_node(self) -> None:
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                self._node.start_without_logging()
                return
            except ConfigError:
                if time.monotonic() >= deadline:
                    raise
            time.sleep(POLL_SECONDS)

    def _hear(self, notice: tuple[object, ...]) -> None:
        if notice != ("state", "stopped"):
            return
        while self._node.is_live and not self._node.running:  # it restarts by itself, as for a recovery
            time.sleep(POLL_SECONDS)
        with self._turn:
            if self._node.running:
                dispatcher_of(self._node._running()).listen(self._hear)
            elif self.wanted:  # it has failed, for example because its disk is full
                self._lock.release()
                self._wait()

    # Stop

    def stop(self) -> None:
        """Leave the node to the other processes. Without any, stop it in order, even if it has yet to be taken over."""
        with self._turn:
            was_wanted, self.wanted = self.wanted, False
            is_last = False
            try:
                is_last = was_wanted and self._node.leaves_at_stop and self._is_last()
            finally:
                try:
                    self._node.stop(leave_seconds=LEAVE_SECONDS if is_last else 0.0)
                finally:
                    self._withdraw()

    def _withdraw(self) -> None:
        self.wanted = False
        self._lock.release()
        self._presence.release()

    def _is_last(self) -> bool:
        """Return whether no other process is there or comes in time. Then the node runs here, unless it cannot.

        A process that cannot lock SHARERS leaves the rest to one that has the lock. That one has not stopped yet, or
        is in this loop too. So one process always remains, also if all stop together.
        """
        began_at = time.monotonic()
        try:
            with contextlib.suppress(OSError):  # the disk may be full
                self._note_stop()
            self._presence.release()
            while self._presence.take(fcntl.LOCK_EX | fcntl.LOCK_NB):
                self._fetch_node(began_at + RESPAWN_SECONDS)
                if not self._node.running or not self._expects_successor(began_at):
                    return True
                self._presence.release()
                time.sleep(POLL_SECONDS)
        except QuorateError, OSError, RuntimeError:  # no more threads, or the interpreter is ending
            return True
        return False

    def _fetch_node(self, deadline: float) -> None:
        """Run the node here, as soon as a process that stops at the same time has let go of it."""
        while not (self._lock.is_held or self._lock.take(fcntl.LOCK_EX | fcntl.LOCK_NB)):
            if time.monotonic() >= deadline:
                return  # the process that runs it does not let go
            time.sleep(POLL_SECONDS)
        if not self._node.is_live and not self._runs_elsewhere():
            self._run(has_waited=True)

    def _note_stop(self) -> None:
        # A server that starts the node before it forks does not wait for its own workers to be replaced.
        if not self._is_inherited:
            with open(self._presence.path, "r+b") as file:
                file.seek(os.getpid() % STOP_SLOTS * STOP_TIME.size)
                file.write(STOP_TIME.pack(time.monotonic()))

    def _expects_successor(self, began_at: float) -> bool:
        """Return whether a server may be replacing another process that has stopped.

        A server recycles its workers at about the same time, so the last one often stops before a new one is there.
        """
        slots = self._presence.path.read_bytes().ljust(STOP_SLOTS * STOP_TIME.size, b"\0")
        times = [STOP_TIME.unpack_from(slots, slot * STOP_TIME.size)[0] for slot in range(STOP_SLOTS)]
        times[os.getpid() % STOP_SLOTS] = 0.0
        now = time.monotonic()
        # An unused slot has 0, and a time in the future is from before a reboot.
        stopped_at = max((moment for moment in times if 0 < moment <= now), default=-math.inf)
        if now < min(stopped_at, began_at) + RESPAWN_SECONDS:
            return True
        if now >= stopped_at + IMPORT_SECONDS:
            return False
        # A sibling that has noted its own stop is on its way out.
        return any(
            now - age > stopped_at - RESPAWN_SECONDS and not now - age <= times[sibling % STOP_SLOTS] <= now
            for sibling, age in find_siblings().items()
        )

    def begin_in_child(self) -> None:
        """In a forked child, which has neither the node nor the locks of its parent."""
        self._turn = threading.RLock()
        self._lock.forget_in_child()
        self._presence.forget_in_child()
        self._node.discard_inherited_store()  # the clients of a shared node copy the rows that they read
        self._is_inherited = True
        if self.wanted:
            resume_in_child(self._wait)


def _begin_in_child() -> None:
    for sharing in list(_living):
        sharing.begin_in_child()


after_fork(_begin_in_child)
