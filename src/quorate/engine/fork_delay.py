"""Keeps a fork from happening in the middle of a lazy import or a step of a TLS handshake.

Python holds a lock for each module that is being imported, and OpenSSL holds global locks without the GIL. A child that
another thread forks meanwhile inherits such a lock but not its holder, and hangs when it needs the lock. Programs
cannot know when our threads do these things, so a fork waits for them.
"""

from __future__ import annotations

# Fork hooks run newest first. Ours must run before that of logging, which takes a lock that imports need.
import logging  # noqa: F401
import os
import time
from _thread import RLock, get_native_id  # gevent replaces neither
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

__all__ = ["delay_forks", "lazy_import"]

WAIT_SECONDS: Final = 10.0
"""Longest delay of a fork. An import cannot end if it needs a module that the forking thread is importing."""
POLL_SECONDS: Final = 0.001

_forking = RLock()  # held during a fork, so that no block begins
_delaying: list[int] = []  # threads in a block of delay_forks(), once for each level


@contextmanager
def delay_forks() -> Iterator[None]:
    """Delay the forks of other threads until the block ends. Several threads may be in such blocks at once.

    The block must not wait for the network, because a waiting fork stops every thread that begins a block.
    """
    thread = get_native_id()
    try:
        if thread in _delaying:  # a fork may be waiting for the outer block
            _delaying.append(thread)
        else:
            with _forking:
                _delaying.append(thread)
        yield
    finally:
        with suppress(ValueError):  # interrupted before it was added, or forked in the block
            _delaying.remove(thread)


lazy_import: Final = delay_forks
"""The name under which imports use it."""


def _before_fork() -> None:
    _forking.acquire()
    deadline = time.monotonic() + WAIT_SECONDS
    while set(_delaying) - {get_native_id()} and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)


def _after_fork_in_parent() -> None:
    _forking.release()


def _after_fork_in_child() -> None:
    global _forking, _delaying
    _forking, _delaying = RLock(), []


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
