"""Keeps a fork from happening in the middle of a lazy import.

Python holds a lock for each module that is being imported. A child that another thread forks meanwhile inherits the
lock but not its holder, and hangs when it needs the module. Programs cannot know which of our calls import something,
so those imports stand in ``with lazy_import():``, and a fork waits for them.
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

__all__ = ["lazy_import"]

WAIT_SECONDS: Final = 10.0
"""Longest delay of a fork. An import cannot end if it needs a module that the forking thread is importing."""
POLL_SECONDS: Final = 0.001

_forking = RLock()  # held during a fork, so that no import begins
_importers: list[int] = []  # threads in a lazy import, once for each level


@contextmanager
def lazy_import() -> Iterator[None]:
    """Delay the forks of other threads until the block ends. Several threads may be in such blocks at once."""
    thread = get_native_id()
    try:
        if thread in _importers:  # a fork may be waiting for the outer import
            _importers.append(thread)
        else:
            with _forking:
                _importers.append(thread)
        yield
    finally:
        with suppress(ValueError):  # interrupted before it was added, or forked in the block
            _importers.remove(thread)


def _before_fork() -> None:
    _forking.acquire()
    deadline = time.monotonic() + WAIT_SECONDS
    while set(_importers) - {get_native_id()} and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)


def _after_fork_in_parent() -> None:
    _forking.release()


def _after_fork_in_child() -> None:
    global _forking, _importers
    _forking, _importers = RLock(), []


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
