# distutils: language = c++
# distutils: sources = csrc/poller.c
# cython: auto_pickle = False
"""The memory of a cache in one process: its values, its running loads, and whether they may be returned.

A load is *current* if it began under the present lease, that lease still lasts, and no invalidation of its key has arrived since.
Only a current load is kept, or shared with later callers. `cache_lease.py` makes sure that this is enough.

All threads and signal handlers may call :class:`Entries`. It calls no Python code while it changes its state, so it also lets go
of values only afterwards.
"""

cimport cython
from libc.math cimport INFINITY
from libc.stdint cimport uint64_t

from quorate.engine._csrc cimport clock_microseconds
from quorate.engine._engine cimport CLIENT_SESSION_OPEN, ClientSession, atomic_load8

import re
from collections import OrderedDict

from quorate import limits
from quorate.errors import InvalidArgument

cdef Py_ssize_t KEY_BYTES_MAX = limits.KEY_BYTES_MAX
cdef object DECIMAL = re.compile(rb"0|-?[1-9][0-9]*")


cdef object local_key(object key):
    """Return the key of a dictionary. Bytes are wrapped, because comparing them with text can warn."""
    if type(key) is str or type(key) is int:
        return key
    if isinstance(key, bytes):
        return (bytes.__bytes__(key),)
    if isinstance(key, str):
        return str.__str__(key)
    if isinstance(key, int) and not isinstance(key, bool):
        return int.__int__(key)
    raise InvalidArgument(f"invalid key {key!r:.60}: expected str, bytes or int, not {type(key).__name__}")


def encode_key(key):
    """Return the bytes by which an invalidation names a key. They are the same for 7, "7" and b"7"."""
    name = local_key(key)
    if type(name) is int and name.bit_length() > 3 * KEY_BYTES_MAX:
        raise InvalidArgument(f"key too long: an integer of {name.bit_length()} bits; use a hash of it")
    encoded = name[0] if type(name) is tuple else str(name).encode("utf-8", "surrogatepass")
    if len(encoded) > KEY_BYTES_MAX:
        raise InvalidArgument(f"key too long: {len(encoded)} bytes, at most {KEY_BYTES_MAX} are allowed; use a hash of it")
    return encoded


cdef list spellings(bytes encoded):
    """Return the local keys that have these bytes."""
    cdef list names = [(encoded,)]
    try:
        names.append(encoded.decode("utf-8", "surrogatepass"))
        if DECIMAL.fullmatch(encoded):
            names.append(int(encoded))
    except ValueError:
        pass  # no text, or no integer that could be a key
    return names


cdef inline bint lasts(object session) except -1:
    if type(session) is ClientSession:
        return (<ClientSession> session).alive() and atomic_load8(&(<ClientSession> session).native.state) == CLIENT_SESSION_OPEN
    return session is not None and session.held()


@cython.final
cdef class Load:
    """One call of the loader, and then the entry with its value. ``reply`` is None once it has ended."""

    cdef readonly object key, reply, value, error
    cdef public object runner  # the thread or task that loads
    cdef object name
    cdef uint64_t number, generation
    cdef double expires_at
    cdef bint is_leased, is_outdated

    def __init__(self, key, reply):
        self.key, self.name, self.reply = key, local_key(key), reply


@cython.final
cdef class Entries:
    """At most ``max_size`` values, each for ``ttl`` seconds. ``clock`` replaces the monotonic clock in simulations."""

    cdef object entries    # by local key, least recently used first
    cdef object touch      # its move_to_end
    cdef dict loads        # those that run, by local key
    cdef object session    # of the lease, or None
    cdef uint64_t generation  # how often everything was dropped
    cdef Py_ssize_t max_size
    cdef double ttl
    cdef object clock
    cdef readonly uint64_t hits, misses, evictions, loads_begun

    def __init__(self, Py_ssize_t max_size, double ttl, clock=None):
        self.max_size, self.ttl, self.clock = max_size, ttl, clock
        self.drop_all()

    cdef inline double now(self) except? -1:
        return clock_microseconds() * 1e-6 if self.clock is None else self.clock()

    cdef inline Load entry(self, object name):
        return (<dict> self.entries).get(name)

    def hit(self, key, /):
        """Return the entry of a key if it may be returned, or None."""
        cdef double now = 0 if self.ttl == INFINITY else self.now()
        cdef Load entry
        name = local_key(key)
        with cython.critical_section(self):
            session = self.session
        is_leased = lasts(session)
        with cython.critical_section(self):
            entry = self.entry(name)
            if entry is not None and is_leased and session is self.session and now < entry.expires_at:
                self.touch(name)
                self.hits += 1
                return entry
            self.misses += 1
        return None

    @property
    def is_leased(self):
        """Whether the lease lasts."""
        with cython.critical_section(self):
            session = self.session
        return lasts(session)

    # Loads

    def join(self, Load own not None, /):
        """Return a load or entry that the caller can share. Otherwise return ``own``, which it must run and :meth:`finish`."""
        cdef double now = self.now()
        cdef Load load
        with cython.critical_section(self):
            session = self.session
        is_leased = lasts(session)
        with cython.critical_section(self):
            is_leased = is_leased and session is self.session
            load = self.entry(own.name)
            if load is not None and is_leased and now < load.expires_at:
                return load
            load = self.loads.get(own.name)
            if load is not None and load.is_leased == is_leased:
                return load
            own.number, own.generation, own.is_leased, own.expires_at = self.loads_begun, self.generation, is_leased, now + self.ttl
            self.loads_begun += 1
            self.loads[own.name] = own
        return own

    def finish(self, Load load not None, value, error, /):
        """End a load, and keep its value if it is current. Return its reply, or None if it had ended."""
        cdef list dropped = []
        with cython.critical_section(self):
            reply, load.reply = load.reply, None
            if reply is None:
                return None
            load.value, load.error = value, error
            dropped += (load.key, load.runner)
            load.key = load.runner = None
            if self.loads.get(load.name) is load:
                del self.loads[load.name]
                if load.is_leased and error is None:
                    self.keep(load, dropped)
        return reply

    cdef int keep(self, Load load, list dropped) except -1:
        self.remove(load.name, dropped)
        self.entries[load.name] = load
        if len(self.entries) > self.max_size:
            dropped.append(self.entries.popitem(False))
            self.evictions += 1
        return 0

    def accepts(self, Load load not None, uint64_t first_number, bint is_last_attempt, /):
        """Return whether a caller may return the outcome of a load that :meth:`join` gave it.

        ``first_number`` is what :attr:`loads_begun` was when the caller came.
        """
        if load.error is not None:
            return is_last_attempt or isinstance(load.error, Exception)  # otherwise only its runner was interrupted
        if not load.is_leased and load.number < first_number:
            return False  # an invalidation that this process missed may have returned before the caller came
        # What is left began after every invalidation that had returned when the caller came. A later one may have overtaken it.
        is_leased = self.is_leased
        is_overtaken = load.is_outdated or load.generation != self.generation or (load.is_leased and not is_leased)
        return is_last_attempt or not is_overtaken

    # Invalidations

    def drop(self, keys, /):
        """Forget the values and running loads of these encoded keys."""
        cdef list names = [name for key in keys for name in spellings(key)]
        cdef list dropped = []
        with cython.critical_section(self):
            for name in names:
                self.remove(name, dropped)

    cdef int remove(self, object name, list dropped) except -1:
        cdef Load load
        for load in (self.loads.pop(name, None), self.entries.pop(name, None)):
            if load is not None:
                load.is_outdated = True
                dropped.append(load)
        return 0

    cdef tuple drop_all(self):
        dropped = (self.entries, self.loads)
        self.entries, self.loads = OrderedDict(), {}
        self.touch = self.entries.move_to_end
        self.generation += 1
        return dropped

    def clear(self):
        """Forget all values and running loads."""
        with cython.critical_section(self):
            _dropped = self.drop_all()

    def set_lease(self, session, /):
        """Begin a lease that lasts as long as a session, or end it with None. Either forgets everything."""
        with cython.critical_section(self):
            if session is not self.session:
                _dropped = (self.drop_all(), self.session)
                self.session = session

    def __len__(self):
        return len(self.entries)
