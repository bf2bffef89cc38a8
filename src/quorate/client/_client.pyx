# distutils: language = c++
# distutils: sources = csrc/address.c csrc/buffer.c csrc/command.c csrc/crc32c.c csrc/fork_delay.c csrc/frame.c csrc/identity.c csrc/lookup.c csrc/mailbox.c csrc/net.c csrc/poller.c csrc/secret.c csrc/tls.c
"""The native client of a cluster over the network: one module, made of the files below. Read them in this order.

To follow a request from the queue to its answer, begin with `loop_turn` in loop.pxi. Nothing here knows what commands and
queries say.
"""

import os
import weakref
from threading import get_ident

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport ENOMEM, EPIPE
from libc.stdint cimport int32_t, int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libc.string cimport memcmp, memcpy, memmove, memset
from libcpp.algorithm cimport sort
from libcpp.string cimport string
from libcpp.vector cimport vector
from quorate._process.forks cimport own_pid
from quorate._csrc cimport ENTRY_BYTES_MAX, buffer_from, buffer_new
from quorate.engine._fingerprints cimport foundings_differ, is_far_younger, origin_part
from quorate.store._csrc cimport command, command_admit

from quorate import limits
from quorate._process.forks import after_fork
from quorate.client.rollback import log_rival, log_rollback
from quorate.engine._engine import PLAIN, REFUSED
from quorate.engine.addresses import parse_address
from quorate.engine.shutdown import at_end
from quorate.errors import (
    AccessDenied,
    ConfigError,
    InvalidArgument,
    LimitExceeded,
    NodeFailed,
    NoQuorum,
    NotHappened,
)
from quorate.node._node import own_birth
from quorate.store.views import FULL_LEASE_MARK, Status


cdef extern from "<poll.h>" nogil:
    ctypedef struct pollfd:
        int fd
        short events
        short revents
    int c_poll "poll"(pollfd *fds, unsigned long count, int milliseconds)
    enum:
        POLLIN


include "endpoints.pxi"       # addresses where nodes may be found, and attempts to connect to them
include "connections.pxi"     # connections to nodes, from hello to close
include "foundings.pxi"       # which cluster to use, if two answer
include "inflight.pxi"        # requests from the queue to their answers
include "revision.pxi"        # does the cluster still have the history that the client has seen?
include "refusals.pxi"        # requests that no node will take
include "session_driver.pxi"  # client sessions
include "forks.pxi"           # what a forked child takes over
include "loop.pxi"            # the native thread: begin here
include "native_client.pxi"   # the Python class for a client
include "load.pxi"            # a load generator
