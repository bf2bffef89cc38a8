"""Keeps a fork from happening in the middle of a lazy import, a step of a TLS handshake, or the opening of a lock.

Python holds a lock for each module that is being imported, and OpenSSL holds global locks without the GIL. A child that
another thread forks meanwhile inherits such a lock but not its holder, and hangs when it needs the lock. Programs
cannot know when our threads do these things, so a fork waits for them. It also waits between the opening of a lock file
or a listener and the line that records it, because a child can close only the descriptors that it knows.

There is no lock, and every wait is bounded. The fork hooks of other libraries run after ours, and may wait for a thread
that is about to begin a block. That thread then goes ahead, because a rare hang of the child is the smaller harm.
"""

from __future__ import annotations

# Fork hooks run newest first. Ours must run before that of logging, which takes a lock that imports need.
import logging  # noqa: F401
import os
import sys
import time
from _thread import get_native_id  # gevent does not replace it
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

__all__ = ["delay_forks", "lazy_import"]

WAIT_SECONDS: Final = 10.0
"""Longest delay of a fork. An import cannot end if it needs a module that the forking thread is importing."""
BLOCK_WAIT_SECONDS: Final = 0.1
"""Longest delay of a block."""
POLL_SECONDS: Final = 0.001

# Each side adds itself before it looks at the other, so at least one of them waits.
_forking: list[int] = []  # threads that are forking
_delaying: list[int] = []  # threads in a block of delay_forks(), once for each level


@contextmanager
def delay_forks() -> Iterator[None]:
    """Delay the forks of other threads until the block ends. Several threads may be in such blocks at once.

    The block must not wait for the network, because a waiting fork slows every thread that begins a block.
    """
    thread = get_native_id()
    try:
        _delaying.append(thread)
        if _forking and _delaying.count(thread) == 1:  # otherwise the fork is waiting for the outer block
            _give_way_to_forks(thread)
        yield
    finally:
        with suppress(ValueError):  # interrupted before it was added, or forked in the block
            _delaying.remove(thread)


lazy_import: Final = delay_forks
"""The name under which imports use it."""


def _polls(seconds: float) -> Iterator[None]:
    """Yield for this long. The polls are counted too, because a program's tests may have frozen the clock."""
    deadline = time.monotonic() + seconds
    for _ in range(round(seconds / POLL_SECONDS)):
        yield
        if time.monotonic() >= deadline:
            return


def _give_way_to_forks(thread: int) -> None:
    for _ in _polls(BLOCK_WAIT_SECONDS):
        if not _forking or thread in _forking:
            return
        _delaying.remove(thread)
        time.sleep(POLL_SECONDS)
        _delaying.append(thread)


def _before_fork() -> None:
    _forking.append(thread := get_native_id())
    for _ in _polls(WAIT_SECONDS):
        if set(_delaying) <= {thread}:
            break
        time.sleep(POLL_SECONDS)
    # An import may have loaded forks.pyx meanwhile, too late for its own hook to run. It would take this for a fork
    # that Python does not know about, and prepare it a second time, which can wait for ever.
    if announce := getattr(sys.modules.get("quorate._process.forks"), "_before_python_fork", None):
        announce()


def _after_fork_in_parent() -> None:
    with suppress(ValueError):  # this module was imported during the fork
        _forking.remove(get_native_id())


def _after_fork_in_child() -> None:
    _forking.clear()
    _delaying.clear()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
