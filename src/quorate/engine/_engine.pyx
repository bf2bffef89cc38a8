# distutils: language = c++
# distutils: sources = csrc/buffer.c csrc/command.c csrc/crc32c.c csrc/fork_delay.c csrc/frame.c csrc/identity.c csrc/mailbox.c csrc/net.c csrc/poller.c csrc/secret.c csrc/tls.c
"""What the native loops of nodes and clients share: one module, made of the files below. Read them in this order.

Nothing here depends on a loop: whether a request goes to the log of this node or over a connection is not known. Comments call
either one "the loop".
"""

import os
import secrets
import time
from importlib.util import find_spec

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from cpython.ref cimport PyObject
from cython.operator cimport dereference, preincrement
from libc.errno cimport EPIPE
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy, memset
from libcpp.deque cimport deque
from libcpp.set cimport set as ordered_set
from libcpp.vector cimport vector
from quorate._csrc cimport ENTRY_BYTES_MAX, buffer_from, buffer_new, buffer_release, buffer_retain
from quorate.store._csrc cimport (
    COMMAND_HEAD, END_GOODBYE, LABEL_BYTES_MAX, NONCE_BYTES, OPERATION_GET, OPERATION_RELEASE, OPERATION_SESSION_END,
    OPERATION_SESSION_OPEN, OPERATION_TRANSACTION, RESULT_HEAD, RESULT_NUMBER, command, command_admit, command_frees,
    command_number, command_part, command_part_next,
)

from quorate._process.forks import after_fork
from quorate._process.system import wait_readable
from quorate.errors import (
    AccessDenied,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NodeFailed,
    NoQuorum,
    NotHappened,
    NotLeader,
    Overloaded,
    Rejected,
    RequestTimeout,
    SessionLost,
    Unsupported,
)
from quorate.storage.descriptors import open_notifier

include "threads.pxi"            # native threads, and exceptions that end them
include "connection.pxi"         # the output of a connection
include "events.pxi"             # events for callbacks
include "outcomes.pxi"           # the exception for each outcome
include "requests.pxi"           # requests from Python threads to a loop, and waiting for the answer
include "completions.pxi"        # answers for event loops
include "request_window.pxi"     # client sessions: numbered commands, each applied exactly once
include "session_keepalive.pxi"  # client sessions: open, renew, close, lose
include "client_sessions.pxi"    # client sessions: sending for all of them
include "client_session.pxi"     # client sessions: the Python class
include "secret.pxi"             # secrets, and encrypted connections for Python
