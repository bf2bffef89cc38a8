# distutils: language = c++
"""A load on the log, and a plain loop on the disk to compare it with. storage.py compiles this file.

Both run without the GIL, so that they measure nothing but log and disk.
"""

import os

from libc.stdint cimport uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memset
from libcpp.vector cimport vector

from quorate._csrc cimport buffer, buffer_new, buffer_release, entry
from quorate._posix cimport *
from quorate.storage._storage cimport *

from quorate.errors import StorageError


cdef int check(int result, str action, str path) except -1:
    if result < 0:
        raise OSError(-result, f"{action} failed: {os.strerror(-result)}", path)
    return result


cdef double now() noexcept nogil:
    cdef timespec current
    clock_gettime(CLOCK_MONOTONIC, &current)
    return <double>current.tv_sec + <double>current.tv_nsec * 1e-9


def drive(Log log not None, *, int batches, int count, int size, int window=1):
    """Write ``batches`` of ``count`` entries with ``size`` bytes each, with at most ``window`` batches in flight.

    Returns the seconds until each batch was durable, and the seconds of the whole run.
    """
    cdef Wal *wal = log.wal
    cdef Submission submission
    cdef vector[entry] entries
    cdef vector[double] started
    cdef vector[double] latencies
    cdef vector[uint64_t] tickets
    cdef buffer *data = buffer_new(<unsigned int>size if size else 1)
    cdef uint64_t term = wal.submitted_last.term + 1
    cdef uint64_t ticket = 0
    cdef int sent = 0
    cdef int done = 0
    cdef int i, answer
    cdef double start = 0
    cdef double end = 0
    if data == NULL:
        raise MemoryError
    entries.resize(count)
    started.resize(batches)
    latencies.resize(batches)
    tickets.resize(batches)
    with nogil:
        memset(data.bytes, 0x55, size)
        for i in range(count):
            entries[i].term = term
            entries[i].data = data if size else NULL
            entries[i].offset = 0
            entries[i].length = <unsigned int>size
            entries[i].kind = 0
        submission.hard_state = NULL
        submission.broken_rule = NULL
        submission.base_kind = SUBMIT_NOTHING
        submission.entries = entries.data()
        submission.count = count
        submission.essential = False
        start = now()
        answer = WAL_ACCEPTED
        while done < batches:
            if sent < batches and sent - done < window:
                submission.first_index = wal.submitted_last.index + 1
                started[sent] = now()
                answer = wal_submit(wal, &submission, &ticket)
                if answer == WAL_ACCEPTED:
                    tickets[sent] = ticket
                    sent += 1
                    continue
                if answer != WAL_BUSY:
                    break
                if sent == done:
                    wal_wait(wal, ~<uint64_t>0, 0.001)
                    continue
            answer = wal_wait(wal, tickets[done], 30.0)
            if answer != 1:
                break
            end = now()
            while done < sent and wal.completion.ticket >= tickets[done]:
                latencies[done] = end - started[done]
                done += 1
    buffer_release(data)
    if done < batches:
        raise log.failed or StorageError(f"the log refused batch {sent} with status {answer}")
    return list(latencies), end - start


def plain(str path, *, int batches, int size, uint64_t file_bytes=33554432, bint sync=True):
    """Write ``size`` bytes and call fdatasync, ``batches`` times, in a file that is filled with zeros before.

    Returns the seconds of each batch, and the seconds of the whole run.
    """
    cdef void *data = calloc(1, size)
    cdef vector[double] latencies
    cdef double start = 0
    cdef double before, after = 0
    cdef uint64_t offset = 0
    cdef int result = 0
    cdef int i, fd
    cdef Wal *scratch
    if data == NULL:
        raise MemoryError
    latencies.resize(batches)
    fd = check(io_open(NULL, os.fsencode(path), O_RDWR | O_CREAT), "opening", path)
    scratch = wal_new()
    with nogil:
        memset(data, 0x55, size)
        result = segment_fill(scratch, fd, 0, file_bytes, False)
        start = after = now()
        for i in range(batches):
            if result < 0:
                break
            before = after
            if offset + size > file_bytes:
                offset = 0
            result = io_write_bytes(NULL, fd, data, size, offset)
            offset += size
            if result == 0 and sync:
                result = io_sync(NULL, fd)
            after = now()
            latencies[i] = after - before
        wal_free(scratch)
        io_close(fd)
        free(data)
    check(result, "writing", path)
    return list(latencies), after - start
