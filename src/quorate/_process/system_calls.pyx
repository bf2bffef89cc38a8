# distutils: language = c
"""The parts of csrc/system.h that ``_process/system.py`` needs, so that both follow the same rules."""

from os import strerror

from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EINTR, errno

from quorate._posix cimport SYSTEM_LINUX, system_forget_cached, system_sync, system_sync_data

USES_LINUX = bool(SYSTEM_LINUX)


def sync_file(int descriptor, *, bint data_only=False):
    """Make a file durable; with ``data_only``, possibly without its times. Raises OSError."""
    cdef int reason = EINTR
    while reason == EINTR:
        PyErr_CheckSignals()
        with nogil:
            reason = errno if (system_sync_data(descriptor) if data_only else system_sync(descriptor)) else 0
    if reason:
        raise OSError(reason, strerror(reason))


def forget_cached(int descriptor):
    """Drop the system's copy of a synced file, where that is possible, so that the next read comes from the disk."""
    with nogil:
        system_forget_cached(descriptor)
