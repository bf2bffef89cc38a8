"""Gives a running node the content of its secret file whenever that changes, so that `refuse` takes effect at once."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import queue
import stat
import threading
import time
import weakref
from typing import Any, Final, final

from quorate._process.inherited import DaemonThread, rest_if_forked
from quorate.engine.secret import check_readers, read_secret
from quorate.errors import ConfigError, NodeFailed

__all__ = ["SecretWatch"]

CHECK_SECONDS: Final = 0.5
REMINDER_SECONDS: Final = 60.0
"""How often the error about an invalid file is repeated."""

_log = logging.getLogger("quorate.node")


@final
class SecretWatch:
    """The thread that watches the secret of one run of a node. It does not keep the node alive, and ends with it."""

    def __init__(self, run: Any, name: str, path: str | os.PathLike[str] | None) -> None:
        self._run: Final = weakref.ref(run)
        self._name: Final = name
        self._path: Final = path
        self._reported = _content_of(run.secret)  # at the start, or at the last call of reload()
        self._lock: Final = threading.RLock()  # a signal handler may call reload()
        self._ended: Final[queue.SimpleQueue[None]] = queue.SimpleQueue()  # an Event must not be set in signal handlers
        DaemonThread(self._watch, f"quorate-secret-{name}").start()

    def end(self) -> None:
        """Stop the thread. May be called again."""
        self._ended.put(None)

    def reload(self, run: Any) -> bool:
        """Read the file now. Return whether it differs from the last call, even if the thread has seen it first."""
        self._load(run)
        before, self._reported = self._reported, _content_of(run.secret)
        return before != self._reported

    def _load(self, run: Any) -> bool:
        with self._lock:
            # A deployment may have removed the link through which the file was read.
            linked = None if os.path.exists(run.secret.path) else read_secret(self._path)
            newer = linked if linked is not None and linked.is_cluster else run.secret.again()
            if has_changed := _content_of(newer) != _content_of(run.secret) or newer.path != run.secret.path:
                run.replace_secret(newer)
        try:
            check_readers(newer.path)
        except ConfigError as error:  # refusing the file would keep its `refuse` lines from taking effect
            _log.error("the node cannot start again: %s", error, extra={"fields": {"node": self._name}})
        return bool(has_changed)

    def _watch(self) -> None:
        process, seen, reminder_at = os.getpid(), None, math.inf
        fields = {"node": self._name}
        while not self._has_ended(CHECK_SECONDS):
            rest_if_forked(process)
            if (run := self._run()) is None:
                return
            stamp = _stamp_of(run.secret.path) or _stamp_of(self._path)
            if stamp is not None and (stamp != seen or time.monotonic() >= reminder_at):
                seen, reminder_at = stamp, math.inf
                try:
                    if self._load(run):
                        _log.info("secret reloaded", extra={"fields": fields})
                except NodeFailed:
                    return
                except ConfigError as error:
                    reminder_at = time.monotonic() + REMINDER_SECONDS
                    message = "cannot use the new secret; keeping the old one, so no new `refuse` line is in force: %s"
                    _log.error(message, error, extra={"fields": fields})
            del run

    def _has_ended(self, seconds: float) -> bool:
        try:
            self._ended.get(timeout=seconds)
        except queue.Empty:
            return False
        return True


def _content_of(secret: Any) -> tuple[object, object]:
    return secret.lines, secret.refused


def _stamp_of(path: str | os.PathLike[str] | None) -> tuple[int, ...] | None:
    """Return a value that changes with the file, or None if it is missing, or is a pipe that can be read only once."""
    with contextlib.suppress(OSError):
        if path is not None and stat.S_ISREG((status := os.stat(path)).st_mode):
            return status.st_ino, status.st_ctime_ns, status.st_size
    return None
