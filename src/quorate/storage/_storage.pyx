# cython: wraparound=True
# distutils: language = c++
# distutils: sources = csrc/buffer.c csrc/crc32c.c csrc/record.c csrc/snapshot.c
"""The write-ahead log and snapshots: one module, made of the files below. Read them in this order.

Of Raft they use only terms, indexes and votes. Nothing here depends on sockets or on the replicated store.
"""

import errno as errno_names
import os
import time

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EAGAIN, EBADMSG, EDQUOT, EINTR, EINVAL, EIO, ENOENT, ENOMEM, ENOSPC, ENOTDIR, EOPNOTSUPP, ESTALE, errno
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libc.stdio cimport snprintf
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset
from libcpp cimport bool as cbool
from libcpp.string cimport string
from libcpp.vector cimport vector
from posix.fcntl cimport F_SETFD, FD_CLOEXEC
from posix.stat cimport fstat, stat, struct_stat
from posix.unistd cimport dup2

from quorate.errors import InvalidArgument, NodeFailed, Overloaded, StorageError
from quorate.storage import layout
from quorate.storage.meta import SnapshotMeta

include "io.pxi"        # every system call on a file, and faults for tests
include "pacing.pxi"    # housekeeping yields to the log
include "wal.pxi"       # the log: its queue and its two threads
include "segment.pxi"   # the writer thread's work: records, batches, segments
include "watchdog.pxi"  # the thread that notices deleted and replaced files
include "fetch.pxi"     # reading entries back while the log is being written
include "replay.pxi"    # reading the segments at the start
include "log.pxi"       # the Python class for a log; opening and repairing one
include "chunks.pxi"    # snapshot files, written and read in chunks
include "snapshot.pxi"  # the Python classes for snapshots
