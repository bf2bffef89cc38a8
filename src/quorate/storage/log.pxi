"""The Python class for a write-ahead log, which also opens and repairs it.

A node does not write through this class: its loop calls wal_submit and wal_state (wal.pxi) with the `wal` of an open Log.
"""

cdef enum:
    SLAB_BYTES = 65536  # the small payloads that Python appends share buffers of this size

SEGMENT_BYTES = 32 * 1024 * 1024
"""Default size of a segment, in bytes."""
SEGMENT_BYTES_MIN = 4096
FAILED_ADVICE = (
    "The node stops, because a failed write leaves the disk in an unknown state. Nothing that was acknowledged is lost. "
    "Check the disk, then start the node again"
)


@cython.final
cdef class Log:
    """A durable log of hard states and entries.

    ``Log(directory)`` opens the log of a :class:`DataDirectory`: it reads all records, removes a torn tail, and starts the
    threads. ``Log(None, identity=…)`` is ``durability="memory"``: a log with the same interface and without files, which is
    empty after every start.

    Options: ``segment_bytes`` for a new log (at least 4096; an entry must fit into a segment); ``notify_fd``, an eventfd or
    pipe that is written whenever :attr:`completed`, :attr:`full` or :attr:`failed` changes; ``sync=False`` omits fdatasync, for
    benchmarks; ``progress(done, all)`` is called for each segment that was read; ``faults`` is for tests.

    Raises StorageError (file, offset, reason, advice) if the log is damaged.

    >>> import tempfile
    >>> from quorate.storage import DataDirectory, Log
    >>> with tempfile.TemporaryDirectory() as path, DataDirectory(path, node=1) as directory:
    ...     with Log(directory, segment_bytes=65536) as log:
    ...         log.wait(log.append([(1, b"first"), (1, b"second")], hard_state=(1, 1, 0)))
    ...     with Log(directory) as log:
    ...         log.recovered.hard_state, log.recovered.entries()
    (1, 2)
    ((1, 1, 0), [(1, 1, 0, b'first'), (2, 1, 0, b'second')])
    """

    def __cinit__(self, directory, *, identity=None, segment_bytes=None, bint sync=True, int notify_fd=-1,
                  progress=None, Faults faults=None):
        cdef uint64_t size = SEGMENT_BYTES if segment_bytes is None else segment_bytes
        if size < SEGMENT_BYTES_MIN or size % 512:
            raise InvalidArgument(f"invalid segment_bytes={size}: expected a multiple of 512, at least {SEGMENT_BYTES_MIN}")
        if directory is None and identity is None:
            raise InvalidArgument("cannot open a log in memory without an identity: pass identity=")
        self.closed_ = True
        self.directory = directory
        self.identity = identity if directory is None else directory.identity
        self.report = []
        self.faults = faults
        self.wal = wal_new()
        self.wal.notify_fd = notify_fd
        self.wal.sync = sync
        self.wal.random = int.from_bytes(os.urandom(8), "little") | 1
        self.wal.faults = table_of(faults)
        if directory is None:
            self.wal.memory = True
            self.wal.identity.segment_bytes = 1 << 62
        else:
            open_files(self, size, progress)
        wal_start(self.wal)
        self.closed_ = False

    def __dealloc__(self):
        if self.wal == NULL:
            return
        if not self.closed_ and self.wal.pid != getpid():
            return  # a forked child has no threads of the log, and one of the parent's may have held the lock
        with nogil:
            wal_stop(self.wal)
            wal_free(self.wal)

    def close(self):
        """Write everything that was accepted, and end the threads. A second call does nothing."""
        if self.closed_:
            return
        check_process(self)
        self.closed_ = True
        with nogil:
            wal_stop(self.wal)

    def __enter__(self):
        return self

    def __exit__(self, *ignored):
        self.close()

    def append(self, entries=(), *, first_index=None, hard_state=None, base=None, reset=None, bint essential=False,
               double timeout=30.0):
        """Write hard state, snapshot position and entries, in this order, and return a ticket for :meth:`wait`.

        ``entries``: (term, bytes) or (term, bytes, kind) each. They begin at ``first_index`` (None: the next one), and replace
        all entries from there on. ``hard_state``: (term, vote or 0 or None, commit index). ``base``: (term, index) of the last
        entry that a snapshot covers; the log removes the entries up to it. ``reset``: (term, index) of a snapshot that replaces
        the whole log. ``essential`` entries (deletes, releases, expiries) are accepted even if the disk is full.

        Everything is accepted, or nothing. Raises Overloaded if the disk is full, or the queue for ``timeout`` seconds.
        Raises InvalidArgument if a rule of the log is violated, and StorageError if the disk has failed.
        """
        cdef Submission submission
        cdef HardState native_hard_state
        cdef vector[entry] new_entries
        cdef uint64_t ticket = 0
        cdef int answer
        check_process(self)
        end = time.monotonic() + timeout
        submission.hard_state = NULL
        submission.broken_rule = NULL
        if hard_state is not None:
            native_hard_state.term = hard_state[0]
            native_hard_state.vote = hard_state[1] or 0
            native_hard_state.commit = hard_state[2]
            submission.hard_state = &native_hard_state
        submission.base_kind = SUBMIT_NOTHING
        if base is not None and reset is not None:
            raise InvalidArgument(f"cannot write base={base} together with reset={reset}: pass one of them")
        if base is not None or reset is not None:
            submission.base_kind = SUBMIT_BASE if reset is None else SUBMIT_RESET
            submission.base.term, submission.base.index = base if reset is None else reset
        try:
            copy_entries(entries, &new_entries)
            submission.entries = new_entries.data()
            submission.count = new_entries.size()
            pthread_mutex_lock(&self.wal.lock)
            submission.first_index = self.wal.submitted_last.index + 1
            if submission.base_kind == SUBMIT_RESET:
                submission.first_index = submission.base.index + 1
            pthread_mutex_unlock(&self.wal.lock)
            if first_index is not None:
                submission.first_index = first_index
            submission.essential = essential
            while True:
                with nogil:
                    answer = wal_submit(self.wal, &submission, &ticket)
                if answer != WAL_BUSY:
                    break
                wait_for_room(self)
                if time.monotonic() >= end:
                    raise Overloaded(f"the queue of the log was full for {timeout:g} s: write less at a time, or "
                                     "raise timeout=")
        finally:
            entries_release(new_entries.data(), new_entries.size())
        raise_unless_accepted(self, answer, submission.broken_rule)
        return ticket

    def wait(self, ticket=None, double timeout=30.0):
        """Wait until a ticket is durable (None: everything that was accepted).

        Returns (term, index) of the last durable entry. Raises StorageError if the disk has failed, TimeoutError after
        ``timeout`` seconds.
        """
        cdef uint64_t wanted
        cdef double slice_seconds
        cdef int answer = 0
        check_process(self)
        pthread_mutex_lock(&self.wal.lock)
        last = self.wal.next_ticket - 1
        pthread_mutex_unlock(&self.wal.lock)
        wanted = last if ticket is None else ticket
        if wanted > last:
            raise InvalidArgument(f"invalid ticket {wanted}: the newest one is {last}")
        end = time.monotonic() + timeout
        while answer == 0:
            slice_seconds = min(max(end - time.monotonic(), 0.0), 0.1)  # so that signals are handled ten times a second
            with nogil:
                answer = wal_wait(self.wal, wanted, slice_seconds)
            PyErr_CheckSignals()
            if answer == 0 and time.monotonic() >= end:
                raise TimeoutError(f"ticket {wanted} is not durable after {timeout:g} s")
        if answer < 0:
            raise storage_error(self)
        return self.completed[1:]

    sync = wait

    @property
    def completed(self):
        """The newest durable ticket, and term and index of the last entry at that ticket."""
        cdef Completion completion = Completion(0, 0, 0)
        read_state(self, &completion)
        return completion.ticket, completion.term, completion.index

    @property
    def full(self):
        """Whether the disk has no space for the next segment. The log continues by itself when there is space again."""
        cdef Completion ignored
        cdef cbool full = False
        check_process(self)
        wal_state(self.wal, &ignored, &full)
        return bool(full)

    @property
    def failed(self):
        """The StorageError that stopped this log, or None."""
        cdef Completion ignored
        return storage_error(self) if read_state(self, &ignored) else None

    @property
    def last(self):
        """(term, index) of the last entry that was accepted."""
        cdef Position last
        check_process(self)
        pthread_mutex_lock(&self.wal.lock)
        last = self.wal.submitted_last
        pthread_mutex_unlock(&self.wal.lock)
        return last.term, last.index

    @property
    def segments(self):
        """Sequence numbers of the segments of the log."""
        check_process(self)
        pthread_mutex_lock(&self.wal.lock)
        try:
            return [self.wal.segments[i].sequence for i in range(<int>self.wal.segments.size())]
        finally:
            pthread_mutex_unlock(&self.wal.lock)

    @property
    def statistics(self):
        """Statistics since the log was opened.

        ``batches`` and ``bytes`` that were written, ``syncs`` (calls of fdatasync), and how long those took in microseconds:
        ``sync_sum_us``, ``sync_max_us``, and ``sync_p50_us`` and ``sync_p99_us`` of the last few thousand (within 7 %).
        """
        cdef WalStats stats
        check_process(self)
        wal_stats(self.wal, &stats)
        return {"batches": stats.batches, "bytes": stats.bytes, "syncs": stats.syncs, "sync_sum_us": stats.sync_sum_us,
                "sync_max_us": stats.sync_max_us, "sync_p50_us": stats.sync_p50_us, "sync_p99_us": stats.sync_p99_us}

    @property
    def durable(self):
        """Whether the log has files: false with ``durability="memory"``."""
        return not self.wal.memory

    def read(self):
        """Read the files again, after everything that was accepted is durable. Slow: for tests and tools."""
        if self.wal.memory:
            raise InvalidArgument("cannot read a log in memory: it has no files")
        self.wait()
        end = time.monotonic() + 5.0
        while self.deleting and time.monotonic() < end:
            time.sleep(0.001)  # otherwise a segment could be deleted between listing and reading
        return replay(self.directory.log_path)

    def fetch(self, uint64_t first_index, uint64_t last_index, uint64_t term, uint64_t max_bytes):
        """Read durable entries of one term back, as a node does for a member that is behind: (index, term, kind, bytes) each.

        Returns at least one, and more up to ``max_bytes``. Raises StorageError if the first one cannot be read.
        """
        cdef vector[entry] found
        cdef EntryRange wanted = EntryRange(first_index, last_index, term, max_bytes)
        check_process(self)
        if self.wal.memory:
            raise InvalidArgument("cannot read a log in memory: it has no files")
        try:
            check(wal_fetch(self.wal, &self.bookmark, wanted, &found), f"reading entry {first_index}", self.directory.log_path)
            return entry_tuples(first_index, &found)
        finally:
            entries_release(found.data(), found.size())

    @property
    def deleting(self):
        """Whether segments that a snapshot covers still wait to be deleted."""
        check_process(self)
        pthread_mutex_lock(&self.wal.lock)
        try:
            return not self.wal.obsolete.empty()
        finally:
            pthread_mutex_unlock(&self.wal.lock)

    def __repr__(self):
        if self.closed_:
            return "Log(closed)"
        _ticket, term, index = self.completed
        where = "in memory" if self.wal.memory else repr(self.directory.log_path)
        problem = ", failed" if self.failed is not None else ", full" if self.full else ""
        return f"Log({where}, durable up to index {index} of term {term}{problem})"


cdef int check_process(Log log) except -1:
    if log.wal.pid != getpid():
        raise NodeFailed(f"this log belongs to process {log.wal.pid}, and a forked child cannot use it: open another one there")
    return 0


cdef int read_state(Log log, Completion *completion) except? -1:
    cdef cbool full = False
    check_process(log)
    return wal_state(log.wal, completion, &full)


cdef storage_error(Log log):
    """Return the StorageError of a failed log."""
    pthread_mutex_lock(&log.wal.lock)
    error = -log.wal.error
    operation = (<bytes>log.wal.failed_operation).decode()
    path = os.fsdecode(<bytes>log.wal.error_path)
    offset = log.wal.error_offset
    pthread_mutex_unlock(&log.wal.lock)
    return StorageError(f"{operation} failed with {errno_names.errorcode.get(error, error)}", file=path, offset=offset,
                        advice=FAILED_ADVICE)


cdef int raise_unless_accepted(Log log, int answer, const char *broken_rule) except -1:
    """Raise the exception for an answer of wal_submit, unless it accepted the submission."""
    if answer == WAL_ACCEPTED:
        return 0
    if answer == WAL_FULL:
        raise Overloaded("no space for the next segment of the log: free disk space or file descriptors, and the log "
                         "continues by itself")
    if answer == WAL_FAILED:
        raise storage_error(log)
    if answer == WAL_INVALID:
        raise InvalidArgument((<bytes>broken_rule).decode())
    if answer == WAL_TOO_LARGE:
        raise InvalidArgument(f"submission too large: the limit is {wal_submission_max(log.wal)} bytes of records; write "
                              "it in parts")
    raise NodeFailed("cannot write to this log: it is closed")


cdef int wait_for_room(Log log) except -1:
    """Wait for the next completion, for at most 10 ms: a new reserve makes room as well."""
    cdef uint64_t next_ticket
    pthread_mutex_lock(&log.wal.lock)
    next_ticket = log.wal.completion.ticket + 1
    pthread_mutex_unlock(&log.wal.lock)
    with nogil:
        wal_wait(log.wal, next_ticket, 0.01)
    PyErr_CheckSignals()
    return 0


cdef int copy_entries(entries, vector[entry] *filled) except -1:
    """Copy the entries into `filled`. The caller releases them, also after an exception."""
    cdef entry_slab slab
    cdef entry blank
    cdef bytes data
    cdef uint32_t length
    cdef int64_t kind
    memset(&blank, 0, sizeof(blank))
    slab.data = NULL
    try:
        for item in entries:
            blank.term, data, kind = item[0], item[1], item[2] if len(item) > 2 else 0
            if len(data) > RECORD_PAYLOAD_MAX:
                raise InvalidArgument(f"entry too large: {len(data)} bytes; the limit is {RECORD_PAYLOAD_MAX}")
            if not 0 <= kind < ENTRY_KINDS:
                raise InvalidArgument(f"invalid entry kind {kind}: expected 0 to {ENTRY_KINDS - 1}")
            blank.kind = <uint32_t>kind
            filled.push_back(blank)
            length = <uint32_t>len(data)
            if length:
                if not slab_has_room(&slab, length) and slab_open(&slab, buffer_new(max(length, <uint32_t>SLAB_BYTES))) < 0:
                    raise MemoryError
                slab_fill(&slab, &filled.back(), blank.term, <uint32_t>kind, <const char *>data, length)
    finally:
        slab_close(&slab)
    return 0


# Opening -------------------------------------------------------------------------------------------------------------


cdef int open_files(Log log, uint64_t segment_bytes, progress) except -1:
    """Read the log of the directory, or create it. Leave the writer's cursor after the last good record."""
    cdef Wal *wal = log.wal
    directory = log.directory
    identity = directory.identity
    if directory.closed:
        raise InvalidArgument(f"cannot open a log in {directory.path}: the DataDirectory is closed")
    path = directory.log_path
    wal.directory = os.fsencode(path + "/")
    wal.directory_fd = check(io_open(log.wal.faults, os.fsencode(path), O_RDONLY | O_DIRECTORY), "opening the directory", path)
    memcpy(wal.identity.cluster, <const char *>(<bytes>identity.cluster), 16)
    wal.identity.node = identity.node
    wal.identity.incarnation = identity.incarnation
    replayed = replay(path, log.faults, progress=progress)
    log.recovered = replayed
    if replayed.segments and not directory.committed:
        discard_interrupted_start(log, replayed)
        replayed = log.recovered = replay(path, log.faults)
    if not replayed.segments:
        if directory.committed:
            raise StorageError("the log is missing: the directory has an identity, but no segment", file=path,
                               advice="Remove this node from the cluster and add it again with an empty directory")
        wal.identity.segment_bytes = segment_bytes
        create_log(log)
        directory.commit()
        return 0
    if (replayed.cluster, replayed.node, replayed.incarnation) != (identity.cluster, identity.node, identity.incarnation):
        raise StorageError("the log belongs to another cluster, node or incarnation than IDENTITY says",
                           file=replayed.segments[0][0], offset=32,
                           advice="Files of different directories were mixed: restore the right ones")
    wal.identity.segment_bytes = replayed.segment_bytes
    continue_log(log, replayed)
    return 0


cdef int discard_interrupted_start(Log log, Replayed replayed) except -1:
    """Delete the segment of an interrupted first start: there is no IDENTITY, and no node has written anything."""
    if len(replayed.segments) > 1 or replayed.last != (0, 0) or replayed.hard_state != (0, 0, 0):
        raise StorageError("IDENTITY is missing, and the log is not empty", file=str(log.directory.path / layout.IDENTITY),
                           advice="Restore the file from a backup: it says to which node the data belongs")
    remove_file(replayed.segments[0][0], log.faults)
    log.report.append("the first start was interrupted, and begins again")
    return 0


cdef int create_log(Log log) except -1:
    """Create the first segment of a new log."""
    cdef Wal *wal = log.wal
    cdef SegmentInfo info
    cdef uint32_t chain = 0
    cdef int result
    with nogil:
        result = segment_build(wal)
    check(result, "creating the first segment", log.directory.log_path,
          advice=f"A new log needs 2 x {wal.identity.segment_bytes} bytes of disk space")
    with nogil:
        result = segment_activate(wal, 1, 0, &wal.fd, &chain)
    if result < 0:
        raise storage_error(log)
    wal.sequence = 1
    set_cursor(wal, SEGMENT_HEADER, chain)
    info.sequence = 1
    info.last_index = 0
    info.tail = Sample(0, 0, 0)
    wal.segments.push_back(info)
    return write_opening_batch(log)


cdef void set_cursor(Wal *wal, uint64_t offset, uint32_t chain) noexcept nogil:
    wal.cursor.offset = wal.flushed = offset
    wal.cursor.chain = chain
    wal.cursor.batch = 0xFFFF
    wal.cursor.ended = 1


cdef int continue_log(Log log, Replayed replayed) except -1:
    """Repair what a crash may have left, and continue after the last good record."""
    cdef Wal *wal = log.wal
    cdef SegmentInfo info
    cdef uint64_t start, end
    cdef int result
    # The last batches may be only in the memory of the kernel: a killed process did not sync them, or a write to the disk
    # failed. This start has read them and relies on them, so write them again. Earlier batches are durable, because each one
    # began when the one before was.
    for path, start, end in replayed.last_batches[max(0, len(replayed.last_batches) - 2):]:
        write_again(path, start, end, log.faults)
    for path, sequence, last_index, _sealed, end in replayed.segments:
        info.sequence = sequence
        info.last_index = last_index
        with open(path, "rb", buffering=0) as file:
            info.tail = Sample(sequence, end, int.from_bytes(os.pread(file.fileno(), 4, end - 4), "little"))
        wal.segments.push_back(info)
    if replayed.orphan is not None:
        remove_file(replayed.orphan, log.faults)
        log.report.append(f"{replayed.orphan}: removed, because it is empty; a crash interrupted the change to this segment")
    wal.fd = check(io_open(wal.faults, os.fsencode(path), O_RDWR), "opening the segment", path)
    wal.sequence = sequence
    wal.salt = replayed.salt
    wal.cursor = replayed.cursor
    wal.flushed = replayed.cursor.offset
    # Whether the last run wrote its zeros is not known. Small segments are never just cleared.
    wal.reserve_is_written = wal.identity.segment_bytes < CLEARED_SEGMENT_MIN
    wal.written_end = wal.identity.segment_bytes if wal.reserve_is_written else 0
    wal.hard_state = wal.submitted_hard_state = replayed.replay.hard_state
    wal.requested_commit = wal.hard_state.commit
    wal.base = wal.submitted_base = replayed.replay.base
    wal.last = wal.submitted_last = replayed.replay.last
    wal.completion.term = wal.last.term
    wal.completion.index = wal.last.index
    if replayed.cut is not None:
        _, start, length, reason = replayed.cut
        end = start + <uint64_t>length
        with nogil:
            result = segment_fill(wal, wal.fd, start, end, False)
        check(result, "removing the torn tail", path, offset=start)
        log.report.append(f"{path}, offset {start}: removed an incomplete last write of {length} bytes ({reason}); it "
                          "was never acknowledged")
    check_reserve(log)
    return write_opening_batch(log)


cdef int check_reserve(Log log) except -1:
    """Use the reserve of the last run if it is whole and unused. Otherwise delete it."""
    cdef Wal *wal = log.wal
    cdef uint8_t header[SEGMENT_HEADER]
    cdef int64_t size
    cdef int fd
    path = os.fsdecode(<bytes>reserve_path(wal))
    if os.path.exists(path + ".new"):
        remove_file(path + ".new", log.faults)
    if not os.path.exists(path):
        return 0
    fd = check(io_open(wal.faults, os.fsencode(path), O_RDWR), "opening the reserve", path)
    size = io_size(fd)
    # The reserve gets its name when all of it is zero and durable, and only a header is ever written into it.
    whole = (size == <int64_t>wal.identity.segment_bytes
             and check(io_read(wal.faults, fd, header, SEGMENT_HEADER, 0), "reading", path) == SEGMENT_HEADER
             and record_is_zero(header, SEGMENT_HEADER))
    if whole:
        wal.reserve_fd = fd
        wal.reserve_ready = True
    else:
        io_close(fd)
        remove_file(path, log.faults)
    return 0


cdef int write_opening_batch(Log log) except -1:
    """Write an empty batch, which proves that everything before it is durable since the log was opened."""
    cdef Wal *wal = log.wal
    cdef int result = 0
    with nogil:
        if wal.cursor.offset == SEGMENT_HEADER:
            result = log_write_preface(wal)
        elif wal.cursor.offset + record_size(0) + SEAL_BYTES > wal.identity.segment_bytes and not wal.reserve_ready:
            result = segment_build(wal)
            wal.reserve_ready = result == 0
    check(result, "creating the next segment", log.directory.log_path, advice="Free disk space and start again")
    with nogil:
        result = log_put(wal, RECORD_MARK, wal.last.term, wal.last.index, NULL, 0)
        if result == 0:
            result = log_end_batch(wal)
    if result < 0:
        raise storage_error(log)
    return 0
