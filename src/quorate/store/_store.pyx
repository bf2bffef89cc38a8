# distutils: language = c++
# distutils: sources = csrc/buffer.c csrc/command.c csrc/forest.c csrc/pool.c csrc/tree.c
"""The replicated state machine: one module, made of the files below. Read them in this order.

To follow a command from its log entry to its result, begin in apply.pxi. Nothing here depends on files, sockets, clocks or
Raft.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cython.operator cimport dereference
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memchr, memcmp, memcpy, memmove, memset, strlen
from libcpp.algorithm cimport partial_sort, pop_heap, push_heap, sort
from libcpp.deque cimport deque
from libcpp.pair cimport pair
from libcpp.queue cimport priority_queue
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector
from posix.unistd cimport usleep

from dataclasses import replace
from quorate.errors import Compacted, InvalidArgument, InvariantBroken, NodeFailed, Overloaded, StorageError
from quorate.store.views import (
    Acquisition,
    EventKind,
    Limit,
    Permit as PermitView,
    PermitKind,
    Result,
    SessionView,
    WatchEvent,
)

include "state.pxi"      # tables, limits, the history of events
include "clients.pxi"    # how much of the store each client uses
include "sessions.pxi"   # opening and ending; exactly-once requests
include "expiring.pxi"   # the index of keys with a time to live
include "keys.pxi"       # writing keys and values
include "moves.pxi"      # taking the first keys of prefixes
include "buckets.pxi"    # the token buckets of rate limiters
include "permits.pxi"    # the queue of all locks, semaphores and elections
include "founding.pxi"   # revisions begin above those of earlier clusters
include "apply.pxi"      # from log entries to results: begin here
include "watch.pxi"      # events after a revision
include "snapshot.pxi"   # the whole state as bytes, and back
include "tidy.pxi"       # giving memory back to the system
include "read.pxi"       # reads as bytes, for remote clients
include "reader.pxi"     # reads as objects, for threads of this process
include "store.pxi"      # the Python class for a store
include "deadlines.pxi"  # when sessions expire
include "ages.pxi"       # how long ago entries were written
include "stamps.pxi"     # how the leader tells buckets the time
include "key_deadlines.pxi"  # when keys expire
include "commands.pxi"   # building commands as bytes
include "decode.pxi"     # results of remote reads, from bytes to objects
