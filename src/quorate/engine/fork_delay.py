"""Keeps a fork from happening in the middle of a lazy import or a TLS handshake.

Python holds a lock for each module that is being imported, and OpenSSL holds global locks without the GIL.
A child that another thread forks meanwhile inherits such a lock but not its holder, and hangs when it needs the lock.
Programs cannot know when our threads do these things, so a fork waits for them.
"""

from __future__ import annotations

# Fork hooks run newest first. Ours must run before that of logging, which takes a lock that imports need.
import logging  # noqa: F401
import math
import os
import time
from _thread import RLock, get_native_id  # gevent replaces neither
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final

__all__ = ["lazy_import", "using_openssl"]

WAIT_SECONDS: Final = 10.0
"""Longest delay of a fork. An import cannot end if it needs a module that the forking thread is importing."""
TLS_SECONDS: Final = 1.0
"""A handshake that has lasted this long is probably waiting for a silent server, and so holds no lock."""
POLL_SECONDS: Final = 0.001

_forking = RLock()  # held during a fork, so that no block begins
_blocks: list[tuple[int, float]] = []  # for each open block: its thread, and until when it delays forks


def lazy_import() -> AbstractContextManager[None]:
    """Delay the forks of other threads until the block ends. Several threads may be in such blocks at once."""
    return _delay_forks(math.inf)


def using_openssl() -> AbstractContextManager[None]:
    """Delay the forks of other threads until the block ends or has lasted ``TLS_SECONDS``. The block may await."""
    return _delay_forks(TLS_SECONDS)


@contextmanager
def _delay_forks(seconds: float) -> Iterator[None]:
    thread = get_native_id()
    block = (thread, 0.0)
    try:
        if thread in _delaying_threads():  # a fork may be waiting for this thread's other block
            _blocks.append(block := (thread, time.monotonic() + seconds))
        else:
            with _forking:
                _blocks.append(block := (thread, time.monotonic() + seconds))
        yield
    finally:
        with suppress(ValueError):  # interrupted before it was added, or forked in the block
            _blocks.remove(block)


def _delaying_threads() -> set[int]:
    now = time.monotonic()
    return {thread for thread, deadline in _blocks.copy() if deadline > now}


def _before_fork() -> None:
    _forking.acquire()
    deadline = time.monotonic() + WAIT_SECONDS
    while _delaying_threads() - {get_native_id()} and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)


def _after_fork_in_parent() -> None:
    _forking.release()


def _after_fork_in_child() -> None:
    global _forking, _blocks
    _forking, _blocks = RLock(), []


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
