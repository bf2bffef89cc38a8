# distutils: language = c++
# distutils: sources = csrc/buffer.c
# cython: auto_pickle = False
"""The compiled parts of recipes: what a holder has (Grant), how it looks at that in less than 0.1 µs (HeldFlag, HeldView), who
holds in a thread (ThreadOwner), and the state of a sticky lock (HolderState).

Nothing here relies on the GIL, sends anything or waits. How a grant is obtained is the job of permits.py.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from cpython.contextvars cimport get_value_no_default
from cpython.dict cimport PyDict_Values
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from quorate._csrc cimport load_le64
from quorate._process.forks cimport own_pid
from quorate.engine._engine cimport ClientSession
from quorate.store._csrc cimport RESULT_HEAD

import asyncio
import sys
import threading
import weakref
import time
from contextvars import ContextVar
from types import GeneratorType
from threading import get_ident

from quorate.store.views import ResultFlag, Status


cdef extern from *:
    """
    #include <stdbool.h>
    static inline uint32_t load_state(const uint32_t *at) { return __atomic_load_n(at, __ATOMIC_SEQ_CST); }
    static inline bool change_state(uint32_t *at, uint32_t from, uint32_t to) {
        return __atomic_compare_exchange_n(at, &from, to, false, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST);
    }
    static inline void store_owner(uint64_t *at, uint64_t owner) { __atomic_store_n(at, owner, __ATOMIC_RELEASE); }
    static inline uint64_t load_owner(const uint64_t *at) { return __atomic_load_n(at, __ATOMIC_ACQUIRE); }
    static inline uint64_t next_owner_number(void) {
        static uint64_t last = 0;
        return __atomic_add_fetch(&last, 1, __ATOMIC_RELAXED);
    }
    """
    uint64_t next_owner_number() noexcept nogil
    uint32_t load_state(const uint32_t *at) noexcept nogil
    bint change_state(uint32_t *at, uint32_t before, uint32_t after) noexcept nogil
    void store_owner(uint64_t *at, uint64_t owner) noexcept nogil
    uint64_t load_owner(const uint64_t *at) noexcept nogil


cdef uint8_t OK = Status.OK, GRANTED = ResultFlag.GRANTED


def process_id():
    """Return ``os.getpid()`` without a system call."""
    return own_pid


def is_ok(bytes result, /):
    """Return whether an encoded result has the status OK."""
    return result is not None and len(result) >= RESULT_HEAD and result[0] == OK


def granted_token(bytes result, /):
    """Return the token if an encoded result grants a permit, or else 0."""
    if result is None or len(result) < RESULT_HEAD or result[0] != OK or not result[1] & GRANTED:
        return 0
    return load_le64(<const uint8_t *> PyBytes_AS_STRING(result) + 10)


@cython.final
cdef class ThreadOwner:
    """Who holds a lock in synchronous code: a thread in one context of :mod:`contextvars`, or in later copies of that.

    The thread alone would not do. The pools of anyio, asgiref and ``asyncio.to_thread`` lend one thread to many requests, each in a
    context of its own. The tasks of an event loop share one owner, because none of them may block its thread to wait for another.
    ``number`` is positive, and unique in this process.
    """

    cdef readonly object thread
    cdef readonly object number
    cdef readonly bint began_in_generator
    cdef object ident
    cdef object __weakref__

    def __init__(self):
        self.thread = threading.current_thread()
        self.number = next_owner_number()
        self.ident = get_ident()


cdef object owners = ContextVar("quorate_thread_owner")
cdef object newest = threading.local()
cdef object owners_by_generator = weakref.WeakKeyDictionary()  # those that began in it, oldest first
cdef Py_ssize_t GENERATOR_OWNERS_MAX = 16


cdef list running_generators():
    cdef list generators = []
    frame = sys._getframe()
    while frame is not None:
        if type(frame.f_generator) is GeneratorType:
            generators.append(frame.f_generator)
        frame = frame.f_back
    return generators


cdef ThreadOwner new_owner():
    cdef ThreadOwner owner = ThreadOwner()
    for generator in running_generators():
        owner.began_in_generator = True
        began = owners_by_generator.setdefault(generator, [])
        began.append(owner)
        if len(began) > GENERATOR_OWNERS_MAX:
            del began[1]  # the first one may hold a lock around all steps
    return owner


def generator_owners():
    """Return the owners as which the running generators have run, newest first.

    A pool runs each step of a generator, such as a dependency of FastAPI, in another context. Only the generator tells whose
    lock its last step releases.
    """
    return [owner for generator in running_generators() for owner in reversed(owners_by_generator.get(generator, ()))]


cdef ThreadOwner find_owner():
    cdef ThreadOwner owner = get_value_no_default(owners)
    if owner is None or owner.ident != get_ident():  # the context may be a copy from another thread
        owner = getattr(newest, "owner", None)
        if owner is None or asyncio._get_running_loop() is None:
            owner = newest.owner = new_owner()
        owners.set(owner)
    return owner


def thread_owner():
    """Return the :class:`ThreadOwner` that calls."""
    return find_owner()


def thread_owner_number():
    """Return ``thread_owner().number``."""
    return find_owner().number


@cython.final
cdef class Grant:
    """A granted permit. Made by :func:`quorate.recipes.permits.acquire`.

    It is held as long as ``over`` is None and its session is certainly alive by the local clock. ``token`` grows with every
    exclusive grant. ``since`` is the time of ``time.monotonic()`` at which this process learned of the grant. ``over`` says in words
    why the permit is not held any more.
    """

    cdef readonly bytes name
    cdef readonly object client_session
    cdef readonly object token
    cdef readonly object acquisition
    cdef readonly object units
    cdef readonly double since
    cdef ClientSession native      # the same as `session`, unless that is a stand-in of a test
    cdef object reason
    cdef bint is_over     # so that `held` touches no object

    def __init__(self, bytes name, object client_session, object acquisition, object token, object units):
        self.name = name
        self.client_session = client_session
        self.acquisition = acquisition
        self.token = token
        self.units = units
        self.since = time.monotonic()
        self.native = client_session if isinstance(client_session, ClientSession) else None

    cdef bint is_held(self) except -1:
        if self.is_over:
            return False
        if self.native is not None:
            return self.native.alive()
        return self.client_session.held()

    def held(self):
        """Return whether the permit is certainly held. This compares the clock with a deadline."""
        return self.is_held()

    @property
    def over(self):
        with cython.critical_section(self):
            return self.reason

    @over.setter
    def over(self, reason):
        with cython.critical_section(self):
            self.reason = reason
            self.is_over = reason is not None

    @property
    def remaining(self):
        """Seconds for which the permit is certainly held without another renewal, or 0."""
        return max(self.client_session.deadline - time.monotonic(), 0.0) if self.is_held() else 0.0

    def __repr__(self):
        state = f"held for at least {self.remaining:.1f} s" if self.is_held() else self.over or "not held"
        return f"<Grant of {self.name!r}, token {self.token}, {state}>"


cdef class HeldFlag:
    """The grant by which a handle holds, if it has exactly one holder. Written by the handle's logic, read by HeldView."""

    cdef Grant grant

    @property
    def sole_grant(self):
        with cython.critical_section(self):
            return self.grant

    def _update_flag(self, dict by_owner not None, /):
        """Show the grant of the only acquisition. The last of several callers has seen what all of them did."""
        cdef Grant grant
        while True:
            held = PyDict_Values(by_owner)
            grant = held[0].grant if len(held) == 1 else None
            with cython.critical_section(self):
                _previous, self.grant = self.grant, grant  # released after the critical section
            if held == PyDict_Values(by_owner):
                return


cdef class HeldView:
    """The `held` property of every handle."""

    cdef public HeldFlag _flag

    def _held_by_caller(self):
        """Return whether the calling thread or task holds: for a handle with several holders, or without a flag."""
        return False

    @property
    def held(self):
        """Whether it is certainly held. This compares the clock with a deadline, sends no request and takes 0.1 µs.

        A process that is paused right after this check may continue without holding it. Only a resource that checks the token is
        safe from that.
        """
        cdef HeldFlag flag = self._flag
        cdef Grant grant = None
        if flag is not None:
            with cython.critical_section(flag):
                grant = flag.grant
        if grant is None:
            return self._held_by_caller()
        return grant.is_held()


cdef enum:
    TAKEN = 0
    IDLE = 1
    RECALLED = 2
    GIVEN_UP = 3
    LOST = 4
    LOST_INSIDE = 5

STATES = ("taken", "idle", "recalled", "given up", "lost")


@cython.final
cdef class HolderState:
    """Who uses a sticky lock that this process keeps: one atomic state that decides between a retake and a recall. ::

        TAKEN ──leave──► IDLE ──take──► TAKEN        an owner is inside; no owner is inside
          │                │
        recall           recall                      another process waits for the lock
          ▼                ▼
        RECALLED ─leave─► GIVEN_UP                   inside for the last time; to be released, and never taken again

        IDLE ──lose──► LOST                          the lease has ended, or an operator took the lock away
        TAKEN, RECALLED ──lose──► LOST_INSIDE        the same, but the owner has to be told, and releases the lock on leaving

    Every arrow is one compare-and-swap. If a take and a recall meet, one of them is the first for all threads: either the recall finds an
    owner inside, who releases the lock on leaving, or the take fails. GIVEN_UP and both losses are final; the next grant gets a new
    state.

    A new state is TAKEN by ``owner``, a positive number that stands for a thread or task. ``lease`` returns whether the grant is
    certainly held. All methods may be called from any thread, and none waits.

    >>> state = HolderState(lambda: True, 7)
    >>> state.leave(7), state.take(8), state.owner
    ('idle', True, 8)
    >>> state.recall(), state.leave(8), state.take(8)
    (False, 'given up', False)
    """

    cdef uint32_t now
    cdef uint64_t current_owner
    cdef object lease

    def __init__(self, lease, uint64_t owner):
        self.lease = lease
        store_owner(&self.current_owner, owner)

    def take(self, uint64_t owner):
        """Enter again. Return False if an owner is inside, the lock was recalled, or the lease has ended."""
        if not self.lease():
            change_state(&self.now, IDLE, LOST)
            return False
        if not change_state(&self.now, IDLE, TAKEN):
            return False
        store_owner(&self.current_owner, owner)
        return True

    def rest(self, uint64_t owner):
        """Leave if nothing else has to be done: ``owner`` is inside, no other process waits and the lease holds. Otherwise change nothing and
        return False; then :meth:`leave` says what has to be done."""
        return load_owner(&self.current_owner) == owner and self.lease() and change_state(&self.now, TAKEN, IDLE)

    def leave(self, uint64_t owner):
        """Leave, and return the state afterwards. "given up": the caller has to release the lock now. "lost": it was lost while the
        caller was inside. "not taken": the caller is not inside, and nothing has changed."""
        if load_owner(&self.current_owner) != owner:
            return "not taken"
        if not self.lease():
            self.lose()
        if change_state(&self.now, TAKEN, IDLE):
            return "idle"
        if change_state(&self.now, RECALLED, GIVEN_UP):
            return "given up"
        return "lost" if load_state(&self.now) >= LOST else "not taken"

    def recall(self):
        """Note that another process waits. Return True if no owner is inside. Then none can enter, and the caller has to release the
        lock now. Otherwise the owner releases it on leaving."""
        while True:
            if change_state(&self.now, IDLE, GIVEN_UP):
                return True
            if change_state(&self.now, TAKEN, RECALLED) or load_state(&self.now) >= RECALLED:
                return False

    def lose(self):
        """Note that the lock is lost. Return whether an owner was inside; only one of several calls returns True."""
        cdef uint32_t before = load_state(&self.now)
        while before < GIVEN_UP:
            if change_state(&self.now, before, LOST if before == IDLE else LOST_INSIDE):
                return before != IDLE
            before = load_state(&self.now)
        return False

    @property
    def owner(self) -> int:
        """The owner that is inside, or was last."""
        return load_owner(&self.current_owner)

    @property
    def taken(self) -> bool:
        """Whether an owner is inside. It may have left by now."""
        cdef uint32_t now = load_state(&self.now)
        return now == TAKEN or now == RECALLED

    @property
    def lost_inside(self) -> bool:
        """Whether the lock was lost while an owner was inside."""
        return load_state(&self.now) == LOST_INSIDE

    @property
    def state(self) -> str:
        """"taken", "idle", "recalled", "given up" or "lost". It may have changed by now."""
        cdef uint32_t now = load_state(&self.now)
        return STATES[LOST if now == LOST_INSIDE else now]

    def __repr__(self):
        return f"<HolderState {self.state}>"
