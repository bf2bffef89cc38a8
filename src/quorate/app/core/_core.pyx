# distutils: language = c++
# distutils: sources = csrc/xxh3.c
# cython: auto_pickle=False
"""Everything that a successful call passes through, in the order in which it does.

::

    references.pxi   at() finds the slot of a key; a method encodes its arguments
    outgoing.pxi     the call is numbered, routed to the slot's owner, and entered in the table of open calls
    frames.pxi       messages share frames
    dispatching.pxi  the worker finds the slot and the activation
    capacity.pxi     the worker has room for it
    turns.pxi        the key is free
    tasks.pxi        the first step runs without a task of its own
    invocation.pxi   the life of the call: one state machine, from its start to its answer
    messages.pxi     a message is recognized by its sequence number, and leaves a receipt
    values.pxi       its code reads the cached value, and its writes join the transaction
    outbox.pxi       the messages that it sends join the transaction too, and later become calls
    results.pxi      a repeated call finds its first result
    commits.pxi      the changes make a new head, and wait for their commit
    groups.pxi       the commits of many keys share a transaction of the cluster

A class named ``Base...`` has one subclass in Python, which adds what a successful call does not need: errors, waiting,
moves and retries. The base calls those methods by name.

This module imports only records, which do not import it, so every folder of the framework may use it. An object belongs
to one event loop, and only that loop's thread changes it. All times are seconds of ``time.monotonic()``.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.contextvars cimport PyContext_Copy, PyContext_Enter, PyContext_Exit, PyContextVar_Set, get_value
from cpython.long cimport PyLong_AsLongAndOverflow
from cpython.object cimport PyObject, PyObject_Call, PyTypeObject
from cpython.ref cimport Py_DECREF, Py_INCREF, Py_REFCNT
from cpython.time cimport monotonic
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport strtoull
from libc.string cimport memcpy
from libcpp.algorithm cimport nth_element
from libcpp.string cimport string
from posix.unistd cimport getpid

from quorate._csrc cimport xxh3_64

import asyncio
import itertools
import os
import time
import types
import typing
from asyncio.tasks import _enter_task, _leave_task
from collections import OrderedDict, deque
from threading import get_ident

import msgspec

from quorate.app.core.durations import FOREVER_SECONDS, to_seconds
from quorate.app.core.records.failures import ENCODING_ERRORS
from quorate.app.core.variables import current_headers
from quorate.app.core.variables import current
from quorate.app.core.records.messages import PAIR_BYTES, pair_name
from quorate.app.core.records.failures import encode_error
from quorate.app.core.records.wire import decode_messages, encode_message
from quorate.errors import CallFailed, ConfigError, InvalidArgument, LimitExceeded, Overloaded, QuorateError, Rejected
from quorate.limits import VALUE_BYTES_MAX
from quorate.store import commands

# Names of other modules that every call needs, without the lookup of a global.
cdef object RAW = msgspec.Raw
cdef object FUTURE = asyncio.Future
cdef object HEADERS = current_headers
cdef Py_ssize_t PAIR_SIZE = PAIR_BYTES

include "records.pxi"
include "steps.pxi"
include "deadlines.pxi"
include "context.pxi"
include "frames.pxi"
include "references.pxi"
include "outgoing.pxi"
include "capacity.pxi"
include "commits.pxi"
include "groups.pxi"
include "values.pxi"
include "results.pxi"
include "invocation.pxi"
include "messages.pxi"
include "outbox.pxi"
include "tasks.pxi"
include "turns.pxi"
include "dispatching.pxi"
