# distutils: language = c++
"""The context managers of ``replica.read()``, which keep readers and commands apart.

They are compiled so that a read costs little more than its lock, and so that Ctrl-C cannot leave the lock held.
"""

import asyncio
import threading
import time

cimport cython
from libcpp.algorithm cimport find
from libcpp.vector cimport vector

from quorate.errors import Rejected


cdef extern from "Python.h":
    """
    static inline size_t current_context(void) { return (size_t) PyThreadState_Get()->context; }
    """
    # Each task has its own context. Reading it is cheaper than asyncio.current_task().
    size_t current_context()

cdef double YIELD_SECONDS = 0.001
cdef double YIELD_SECONDS_MAX = 1.0


cdef class Gate:
    """Lets one thread at a time use the state. Reads may be nested."""

    cdef public object state
    cdef public object obstacle  # None, or a function that a reader has to call, which raises or waits
    cdef readonly bint is_changing
    cdef object lock, acquire, release

    def __cinit__(self):
        self.make_lock()

    cdef make_lock(self):
        self.lock = threading.RLock()  # gevent may have replaced it
        self.acquire, self.release = self.lock.acquire, self.lock.release

    cdef enter(self):
        self.acquire()
        while self.obstacle is not None:
            obstacle = self.obstacle
            self.release()
            obstacle()
            self.acquire()
        if self.is_changing:
            self.release()
            raise Rejected("cannot read a replica inside one of its commands; use `self` there")
        return self.state

    def __enter__(self):
        return self.enter()

    def __exit__(self, kind, value, trace):
        self.release()

    def is_held(self):
        """Return whether the caller is inside a read."""
        return self.lock._is_owned()

    def begin_change(self):
        """Wait for the reads of other threads, and keep readers out until :meth:`end_change`."""
        self.acquire()
        self.is_changing = True

    def end_change(self):
        self.is_changing = False
        self.release()

    def reset_after_fork(self):
        """Free the lock if its holder was left behind in the parent process."""
        if self.acquire(False):
            self.release()
        else:
            self.make_lock()
            self.is_changing = False


@cython.final
cdef class TaskGate(Gate):
    """Also knows which tasks are inside a read. They share a thread, so the lock does not keep commands from them."""

    cdef vector[size_t] readers  # the context of each; changed under the lock
    cdef public object on_idle  # while a change waits: the function to call when the last reader has left

    @property
    def has_readers(self):
        return not self.readers.empty()

    cdef vector[size_t].iterator find_caller(self) noexcept:
        return find(self.readers.begin(), self.readers.end(), current_context())

    def __enter__(self):
        state = self.enter()
        self.readers.push_back(current_context())
        return state

    def __exit__(self, kind, value, trace):
        reader = self.find_caller()
        if reader != self.readers.end():
            self.readers.erase(reader)
        elif not self.readers.empty():  # another task finalizes a generator that was reading
            self.readers.pop_back()
        self.release()
        on_idle = self.on_idle
        if on_idle is not None and self.readers.empty():
            on_idle()

    async def __aenter__(self):
        # A waiting command goes first, or overlapping reads could keep it out forever. But the reader that holds it up
        # may be awaiting this task, so the wait has a limit.
        if self.on_idle is not None and not self.is_held():
            deadline = time.monotonic() + YIELD_SECONDS_MAX
            while self.on_idle is not None and time.monotonic() < deadline:
                await asyncio.sleep(YIELD_SECONDS)
        return self.__enter__()

    async def __aexit__(self, kind, value, trace):
        self.__exit__(kind, value, trace)

    def is_held(self):
        """Return whether the calling task is inside a read."""
        return not self.readers.empty() and Gate.is_held(self) and self.find_caller() != self.readers.end()
