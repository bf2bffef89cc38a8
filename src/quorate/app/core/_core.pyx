# distutils: language = c++
# distutils: sources = csrc/xxh3.c
# cython: auto_pickle=False
"""Everything that a successful call passes through. It meets the ``.pxi`` files of the subfolders in this order::

    caller/references    at() finds the slot of a key; a method encodes its arguments
    caller/outgoing      the call is numbered, routed to the slot's owner, and entered in the table of open calls
    caller/frames        messages share frames, in both directions
    worker/dispatching   the worker finds the slot and the activation; worker/outcomes counts the call
    worker/capacity      the worker has room for it
    worker/turns         the key is free
    worker/tasks         the first step runs in a spare task
    worker/invocation    the life of the call: one state machine, from its start to its answer
    worker/observing     observers learn of the call, and middleware wraps its code
    worker/messages      a message is recognized by its sequence number, and leaves a receipt
    state/results        a repeated call finds its first result
    state/values         its code reads the cached value, and its writes join the transaction
    state/outbox         the messages that it sends join the transaction too, and later become calls
    state/indexes        a new value changes the rows of its indexes
    state/changes        the changes make a new head
    state/commits        they wait for their commit
    state/groups         the commits of many keys share a transaction of the cluster; state/rows names their entries

The machine of a run is in ``workflows/machine/``. It meets these::

    runs/stored          its start joins the transaction of a call
    runs/loop            its code has an event loop of its own
    runs/replay          the code calls a step, and later gets the outcome
    runs/turns           an attempt starts as a call does
    runs/journal         the outcome joins the head

A class named ``Base...`` is completed by a subclass in a higher folder, which adds what a successful call does not
need: errors, waiting, moves and retries. The base declares each method that the core calls on the subclass as
``abstract``, and ``_core.pyi`` has its signature. Calls such as ``BaseStateView.edit(self)`` name the class because
Cython would otherwise search the subclass for an override of a ``cpdef`` method, which is slow.

``_core.pxd`` has the fields of the classes that the compiled modules of ``workflows/`` read in place.

Of the framework, ``core/`` imports only its own files, so every other folder may use it. An object belongs to one event
loop, and only that loop's thread changes it. All times are seconds of ``time.monotonic()``.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.contextvars cimport (
    PyContext_Copy, PyContext_CopyCurrent, PyContext_Enter, PyContext_Exit, PyContext_New, PyContextVar_Set, get_value,
)
from cpython.long cimport PyLong_AsLongAndOverflow
from cpython.object cimport PyObject, PyObject_Call, PyObject_CallObject, PyTypeObject
from cpython.ref cimport Py_DECREF, Py_INCREF, Py_REFCNT
from cpython.time cimport monotonic
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport strtoull
from libc.string cimport memcpy
from libcpp.algorithm cimport nth_element
from libcpp.string cimport string

from quorate._csrc cimport xxh3_64
from quorate._process.forks cimport own_pid

import asyncio
import contextvars
import decimal
import functools
import hashlib
import itertools
import os
import struct
import sys
import time
import types
import typing
import weakref
from asyncio.tasks import _enter_task, _leave_task
from collections import OrderedDict, defaultdict, deque
from threading import get_ident

import msgspec

from quorate.app.common.durations import FOREVER_SECONDS, to_seconds
from quorate.app.core.flood import FLOOD_SHARE, Flood
from quorate.app.core.records.failures import ENCODING_ERRORS, RecentCalls, encode_error
from quorate.app.core.records.format import FORMAT
from quorate.app.core.records.head import EMPTY as EMPTY_HEAD
from quorate.app.core.records.call_id import CallOrigin
from quorate.app.core.records.messages import PAIR_BYTES, pair_name
from quorate.app.core.records.rows import BUNDLE, SWEEP_ERASED, SWEEP_HEAD, TIMED
from quorate.app.core.records.runs import END, INPUT, JOURNAL, NEXT_OWNER, SCHEMA, TIMER, erasure_name
from quorate.app.core.records.wire import decode_messages, encode_message
from quorate.app.common.variables import current, current_headers
from quorate.errors import CallFailed, ConfigError, InvalidArgument, LimitExceeded, Moved, Overloaded, QuorateError, Rejected
from quorate.limits import VALUE_BYTES_MAX
from quorate.store import commands

# Names of other modules that every call needs, without the lookup of a global.
cdef object RAW = msgspec.Raw
cdef object FUTURE = asyncio.Future
cdef object HEADERS = current_headers
cdef str INPUT_NAME = INPUT, END_NAME = END
cdef Py_ssize_t PAIR_SIZE = PAIR_BYTES


def abstract(self, *arguments, **named):
    """Stand in for a method that the Python subclass implements."""
    raise NotImplementedError(f"{type(self).__name__} does not implement an abstract method of its base class")


include "records.pxi"
include "steps.pxi"
include "deadlines.pxi"
include "context.pxi"
include "caller/frames.pxi"
include "caller/references.pxi"
include "caller/outgoing.pxi"
include "worker/capacity.pxi"
include "state/changes.pxi"
include "state/indexes.pxi"
include "state/commits.pxi"
include "state/rows.pxi"
include "state/groups.pxi"
include "state/values.pxi"
include "state/results.pxi"
include "worker/outcomes.pxi"
include "worker/observing.pxi"
include "worker/invocation.pxi"
include "worker/messages.pxi"
include "state/outbox.pxi"
include "worker/tasks.pxi"
include "worker/turns.pxi"
include "worker/dispatching.pxi"
include "collector.pxi"
include "runs/records.pxi"
include "runs/turns.pxi"
include "runs/loop.pxi"
include "runs/replay.pxi"
include "runs/journal.pxi"
include "runs/stored.pxi"
