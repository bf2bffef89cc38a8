"""Segment files: encoding records, making batches durable, and changing to the next segment.

These functions run in the writer thread, or before it exists. Only segment_build runs in the preallocator. They return 0, or -1
after log_fail has recorded the failure, which is final for the log.

A change of segments has three steps, each durable before the next:

    1. the next segment gets its header and its name
    2. the old segment gets a seal
    3. records go into the next segment

So a crash never leaves a sealed segment without a successor, or records after an unsealed one: both mean damage.

A segment reads as zeros behind its last record, which tells a torn write from damage (csrc/record.h). There are two ways to get
those zeros. Writing them doubles the traffic of the disk, but each later fdatasync is quick, because no block of the file is new.
Having the file system clear the blocks writes nothing, but each later fdatasync must also commit its journal. So a reserve is
written while batches are small, and cleared while they are large. If they become small again, the writer fills ahead of itself.
"""

cdef enum:
    # Payloads up to this size are copied next to their header: that is faster than one more part of a vectored write.
    COPY_MAX = 4096
    FILL_CHUNK = 262144
    # Linux caches a file in units as large as the writes that created them. Each small batch would dirty such a unit as a whole,
    # which slows down its sync, and is charged to the process as written.
    ZEROS_PER_WRITE = 16384
    # While a reserve is filled it is synced after so many bytes, so that the log's own fdatasync never waits long for it.
    FILL_SYNC_BYTES = 4194304
    FILL_RATIO = 3      # the reserve is ready when a third of the active segment is used
    LARGE_BATCH = 32768
    FILL_AHEAD = 131072

cdef uint64_t CLEARED_SEGMENT_MIN = 524288


cdef string segment_path(Wal *wal, uint64_t sequence) noexcept nogil:
    cdef char name[32]
    snprintf(name, sizeof(name), b"%016llu.log", <unsigned long long>sequence)
    cdef string path = wal.directory
    path.append(<const char *>name)
    return path


cdef string reserve_path(Wal *wal) noexcept nogil:
    cdef string path = wal.directory
    path.append(<const char *>b"reserve")
    return path


cdef int log_fail(Wal *wal, int error, const char *operation, const char *path, uint64_t offset) noexcept nogil:
    """Record the first failure. After it the log accepts and writes nothing."""
    pthread_mutex_lock(&wal.lock)
    if wal.error == 0:
        wal.error = error
        if means_gone(-error) and wal.loss.empty():  # the writer has noticed it before the watchdog
            wal.loss.append(path).append(<const char *>b" ").append(GONE)
        wal.failed_operation = operation
        wal.error_path = string(path)
        wal.error_offset = offset
    pthread_cond_broadcast(&wal.progress)
    pthread_mutex_unlock(&wal.lock)
    return -1


cdef int write_zeros(Wal *wal, int fd, uint64_t start, uint64_t end) noexcept nogil:
    """Write zeros over [start, end). Return 0 or -errno."""
    cdef uint8_t[ZEROS_PER_WRITE] zeros
    cdef uint64_t size
    cdef int result = 0
    memset(zeros, 0, sizeof(zeros))
    while start < end and result == 0:
        size = min(end - start, sizeof(zeros) - start % sizeof(zeros))
        result = io_write_bytes(wal.faults, fd, zeros, size, start)
        start += size
    return result


cdef int segment_fill(Wal *wal, int fd, uint64_t start, uint64_t end, cbool paced) noexcept nogil:
    """Write zeros over [start, end) and make them durable. Return 0 or -errno."""
    cdef uint64_t since = 0
    cdef uint64_t size
    cdef Pacer pacer
    cdef int result = 0
    pacer_begin(&pacer, wal, FILL_RATIO)
    while start < end and result == 0:
        size = end - start if end - start < FILL_CHUNK else FILL_CHUNK
        if paced:
            pacer_wait(&pacer, size)
        result = write_zeros(wal, fd, start, start + size)
        system_start_writing(fd, <int64_t>start, <int64_t>size)
        start += size
        since += size
        if result == 0 and paced and since >= FILL_SYNC_BYTES and start < end:
            since = 0
            result = io_sync(wal.faults, fd)
    return result if result < 0 else io_fsync(wal.faults, fd)


cdef int clear_reserve(Wal *wal, int fd) noexcept nogil:
    """Let the whole reserve read as zeros, durably. Return 0 or -errno."""
    cdef cbool has_large_batches
    pthread_mutex_lock(&wal.lock)
    has_large_batches = wal.has_large_batches
    pthread_mutex_unlock(&wal.lock)
    wal.reserve_is_written = not has_large_batches or io_clear(wal.faults, fd, wal.identity.segment_bytes) < 0
    return segment_fill(wal, fd, 0, wal.identity.segment_bytes, True) if wal.reserve_is_written else io_fsync(wal.faults, fd)


cdef int segment_build(Wal *wal) noexcept nogil:
    """Create the reserve: a segment of zeros with the name `reserve`, from the file `reserve.new` if there is one.

    It stays open in `reserve_fd`. Return 0, or delete the file and return -errno. A failure is not final: the disk may have
    space later.
    """
    cdef string final = reserve_path(wal)
    cdef string temporary = final
    cdef uint64_t size = wal.identity.segment_bytes
    cdef int result, fd
    temporary.append(<const char *>b".new")
    fd = io_open(wal.faults, temporary.c_str(), O_RDWR | O_CREAT)
    if fd < 0:
        return fd
    result = 0
    if io_size(fd) != <int64_t>size:
        result = io_truncate(wal.faults, fd, size)
        # A recycled segment has its blocks, so it does not come here. That matters on a full disk.
        if result == 0:
            result = io_allocate(wal.faults, fd, size)
    if result == 0:
        result = clear_reserve(wal, fd)
    if result == 0:
        result = io_rename(wal.faults, temporary.c_str(), final.c_str())
    if result == 0:
        result = io_sync_directory(wal.faults, wal.directory.c_str(), wal.directory_fd)
    if result < 0:
        io_close(fd)
        io_unlink(wal.faults, temporary.c_str())
        return result
    wal.reserve_fd = fd
    return 0


cdef int segment_activate(Wal *wal, uint64_t sequence, uint32_t chain_in, int *fd, uint32_t *chain) noexcept nogil:
    """Make the reserve the segment `sequence`. The header is durable before the name."""
    cdef string reserve = reserve_path(wal)
    cdef string path = segment_path(wal, sequence)
    cdef segment_header header = wal.identity
    cdef uint8_t bytes[SEGMENT_HEADER]
    cdef int opened = wal.reserve_fd
    cdef int result
    wal.reserve_fd = -1
    wal.written_end = wal.identity.segment_bytes if wal.reserve_is_written else 0
    header.format = SEGMENT_FORMAT
    header.sequence = sequence
    header.last_index = wal.last.index
    header.last_term = wal.last.term
    header.chain_in = chain_in
    # Each use of a file has its own salt, so that no old record in a recycled file passes for a new one (xorshift64).
    wal.random ^= wal.random << 13
    wal.random ^= wal.random >> 7
    wal.random ^= wal.random << 17
    header.salt = <uint32_t>(wal.random >> 32)
    wal.salt = header.salt
    chain[0] = segment_encode_header(bytes, &header)
    while True:
        result = io_write_bytes(wal.faults, opened, bytes, SEGMENT_HEADER, 0)
        if result == 0 or not try_again(wal, result):
            break
    if result == 0 and wal.sync:
        result = io_sync(wal.faults, opened)
    if result < 0:
        io_close(opened)
        return log_fail(wal, result, b"writing the header of a segment", reserve.c_str(), 0)
    result = io_rename(wal.faults, reserve.c_str(), path.c_str())
    if result == 0:
        result = io_sync_directory(wal.faults, wal.directory.c_str(), wal.directory_fd)
    if result < 0:
        io_close(opened)
        return log_fail(wal, result, b"naming a new segment", path.c_str(), 0)
    fd[0] = opened
    return 0


cdef cbool try_again(Wal *wal, int result) noexcept nogil:
    """Wait a moment and return whether to repeat a write that failed because the disk is full.

    Some file systems notice that only when blocks are written. Meanwhile the log is full. Every other failure is final, and so
    is this one while the log is being opened or closed.
    """
    cdef timespec until
    cdef cbool again
    if result != -ENOSPC and result != -EDQUOT:
        return False
    until = seconds_from_now(RETRY_SECONDS)
    pthread_mutex_lock(&wal.lock)
    if wal.running and not wal.blocked:
        wal.blocked = True
        pthread_mutex_unlock(&wal.lock)
        notify(wal)
        pthread_mutex_lock(&wal.lock)
    while wal.running and not wal.stopping:
        if condition_wait_until(&wal.writer_wakeup, &wal.lock, &until) != 0:
            break
    again = wal.running and not wal.stopping
    pthread_mutex_unlock(&wal.lock)
    return again


cdef int flush(Wal *wal) noexcept nogil:
    """Write the encoded records, without fdatasync."""
    cdef string path
    cdef int result
    if wal.part_count == 0:
        return 0
    while True:
        memcpy(wal.writing, wal.parts, wal.part_count * sizeof(iovec))  # io_write changes them
        result = io_write(wal.faults, wal.fd, wal.writing, wal.part_count, wal.flushed)
        if result == 0 or not try_again(wal, result):
            break
    if result < 0:
        path = segment_path(wal, wal.sequence)
        return log_fail(wal, result, b"writing the log", path.c_str(), wal.flushed)
    wal.flushed = wal.cursor.offset
    wal.part_count = 0
    wal.scratch_used = 0
    return 0


cdef int flush_and_sync(Wal *wal) noexcept nogil:
    cdef string path
    cdef int result
    cdef timespec begin
    cdef timespec end
    if flush(wal) < 0:
        return -1
    if wal.sync:
        clock_gettime(CLOCK_MONOTONIC, &begin)
        result = io_sync(wal.faults, wal.fd)
        clock_gettime(CLOCK_MONOTONIC, &end)
        pthread_mutex_lock(&wal.lock)
        histogram_add(
            &wal.sync_times_us, <uint64_t>((end.tv_sec - begin.tv_sec) * 1000000 + (end.tv_nsec - begin.tv_nsec) // 1000)
        )
        pthread_mutex_unlock(&wal.lock)
        if result < 0:
            path = segment_path(wal, wal.sequence)
            return log_fail(wal, result, b"fdatasync of the log", path.c_str(), wal.flushed)
    return 0


cdef void add_part(Wal *wal, const uint8_t *bytes, size_t length) noexcept nogil:
    """Add bytes to the next write. If they follow the last part in memory, extend that part."""
    cdef iovec *last = wal.parts + wal.part_count - 1
    if wal.part_count and <uint8_t *>last.iov_base + last.iov_len == bytes:
        last.iov_len += length
        return
    wal.parts[wal.part_count].iov_base = <void *>bytes
    wal.parts[wal.part_count].iov_len = length
    wal.part_count += 1


cdef int encode_record(Wal *wal, record *fields, const uint8_t *payload) noexcept nogil:
    """Encode one record at the cursor. The segment must have space for it."""
    cdef size_t size = record_size(fields.length)
    cdef size_t need = size if fields.length <= COPY_MAX else <size_t>(size - fields.length)
    cdef uint8_t *out
    if wal.scratch_used + need > SCRATCH_BYTES or wal.part_count + 3 > SCRATCH_PARTS:
        if flush(wal) < 0:
            return -1
    out = wal.scratch + wal.scratch_used
    fields.group = wal.group
    fields.batch = <uint16_t>(wal.cursor.batch + wal.cursor.ended)
    fields.zero_sectors = record_zero_sectors(wal.cursor.offset + RECORD_HEADER, payload, fields.length)
    if fields.length <= COPY_MAX:
        wal.cursor.chain = record_encode(out, fields, payload, wal.salt, wal.cursor.chain)
        add_part(wal, out, size)
    else:
        record_encode_header(out, fields, wal.salt)
        wal.cursor.chain = record_encode_trailer(out + RECORD_HEADER, out, payload, fields.length, wal.cursor.chain)
        add_part(wal, out, RECORD_HEADER)
        add_part(wal, payload, fields.length)
        add_part(wal, out + RECORD_HEADER, need - RECORD_HEADER)
    wal.scratch_used += need
    wal.cursor.offset += size
    wal.cursor.batch = fields.batch
    wal.cursor.ended = fields.flags & RECORD_ENDS_BATCH
    return 0


cdef int log_write_preface(Wal *wal) noexcept nogil:
    """Begin a segment with base and hard state, so that no older segment is needed for them."""
    cdef record fields
    cdef uint8_t vote[8]
    fields.flags = 0
    fields.kind = RECORD_BASE
    fields.term = wal.base.term
    fields.index = wal.base.index
    fields.length = 0
    if encode_record(wal, &fields, NULL) < 0:
        return -1
    fields.kind = RECORD_HARD_STATE
    fields.term = wal.hard_state.term
    fields.index = wal.hard_state.commit
    fields.length = 8
    store_le64(vote, wal.hard_state.vote)
    return encode_record(wal, &fields, vote)


cdef int wait_for_reserve(Wal *wal) noexcept nogil:
    """Wait until the reserve can be used. wal_submit accepts only what fits, so it exists unless someone has deleted it."""
    cdef string active = segment_path(wal, wal.sequence)
    cdef string reserve = reserve_path(wal)
    cdef const char *change
    cdef cbool ready
    while True:
        pthread_mutex_lock(&wal.lock)
        while not wal.reserve_ready and wal.error == 0 and not wal.stopping:
            pthread_cond_wait(&wal.writer_wakeup, &wal.lock)
        ready = wal.reserve_ready and wal.error == 0
        pthread_mutex_unlock(&wal.lock)
        if not ready:
            return log_fail(wal, -EINTR, b"waiting for the next segment", reserve.c_str(), 0)
        if not wal.running:
            return 0  # the log is being opened, and has just checked both files
        change = compare_open_file(active.c_str(), wal.fd)
        if change != NULL:
            return log_lose(wal, active.c_str(), change)
        change = compare_open_file(reserve.c_str(), wal.reserve_fd)
        if change == NULL and io_size(wal.reserve_fd) == <int64_t>wal.identity.segment_bytes:
            return 0
        io_close(wal.reserve_fd)
        wal.reserve_fd = -1
        pthread_mutex_lock(&wal.lock)
        wal.reserve_ready = False
        pthread_cond_signal(&wal.preallocator_wakeup)
        pthread_mutex_unlock(&wal.lock)


cdef int change_segment(Wal *wal) noexcept nogil:
    """Seal the active segment and continue in the reserve."""
    cdef SegmentInfo info
    cdef record seal
    cdef uint32_t chain = 0
    cdef int fd = -1
    cdef Sample sealed
    cdef uint64_t inode
    if wait_for_reserve(wal) < 0:
        return -1
    seal.kind = RECORD_SEAL
    seal.flags = RECORD_ENDS_BATCH
    seal.term = wal.last.term
    seal.index = wal.last.index
    seal.length = 0
    if encode_record(wal, &seal, NULL) < 0:
        return -1
    if segment_activate(wal, wal.sequence + 1, wal.cursor.chain, &fd, &chain) < 0:
        return -1
    if flush_and_sync(wal) < 0:
        io_close(fd)
        return -1
    sealed = last_checksum(wal)
    inode = inode_of(fd)
    io_close(wal.fd)
    wal.fd = fd
    wal.sequence += 1
    wal.cursor.offset = SEGMENT_HEADER
    wal.cursor.chain = chain
    wal.cursor.batch = 0xFFFF
    wal.cursor.ended = 1
    wal.flushed = SEGMENT_HEADER
    info.sequence = wal.sequence
    info.last_index = wal.last.index
    info.tail = Sample(0, 0, 0)
    pthread_mutex_lock(&wal.lock)
    wal.reserve_ready = False
    # Entries that arrive before this batch ends must not seem to need the next reserve, which would end its pauses.
    wal.active_left = wal_submission_max(wal)
    wal.has_large_batches = wal.identity.segment_bytes >= max(LARGE_BATCH * (wal.batches - wal.first_batch), CLEARED_SEGMENT_MIN)
    wal.first_batch = wal.batches
    wal.segments.back().tail = sealed
    wal.segments.push_back(info)
    wal.active_inode = inode
    pthread_cond_signal(&wal.preallocator_wakeup)
    pthread_mutex_unlock(&wal.lock)
    return log_write_preface(wal)


cdef int encode_staged(Wal *wal, uint8_t flags) noexcept nogil:
    """Encode the staged record. It waited because only its successor shows whether it ends the batch."""
    if not wal.has_staged:
        return 0
    wal.has_staged = False
    if wal.cursor.offset + record_size(wal.staged.length) + SEAL_BYTES > wal.identity.segment_bytes:
        if change_segment(wal) < 0:
            return -1
    wal.staged.flags = flags
    if encode_record(wal, &wal.staged, wal.staged_payload) < 0:
        return -1
    # Update `last` and `base` now: if the next record changes the segment, the new one begins with them.
    if wal.staged.kind & 0xF0 == RECORD_ENTRY or wal.staged.kind == RECORD_RESET:
        wal.last.term = wal.staged.term
        wal.last.index = wal.staged.index
    if wal.staged.kind == RECORD_BASE or wal.staged.kind == RECORD_RESET:
        wal.base.term = wal.staged.term
        wal.base.index = wal.staged.index
    return 0


cdef int log_put(Wal *wal, int kind, uint64_t term, uint64_t index, const uint8_t *payload,
                 uint32_t length) noexcept nogil:
    """Add a record to the batch. `payload` must stay valid until the batch ends."""
    if encode_staged(wal, 0) < 0:
        return -1
    wal.staged.kind = <uint8_t>kind
    wal.staged.term = term
    wal.staged.index = index
    wal.staged.length = length
    wal.staged_payload = payload
    wal.has_staged = True
    return 0


cdef int log_put_hard_state(Wal *wal, const HardState *hard) noexcept nogil:
    if encode_staged(wal, 0) < 0:
        return -1
    wal.hard_state = hard[0]
    store_le64(wal.staged_vote, hard.vote)
    return log_put(wal, RECORD_HARD_STATE, hard.term, hard.commit, wal.staged_vote, 8)


cdef int fill_ahead(Wal *wal) noexcept nogil:
    """Write zeros over the zeros behind a small batch, so that the syncs of the next ones find their blocks written."""
    cdef uint64_t start = max(wal.written_end, wal.cursor.offset)
    cdef uint64_t end = min(start + FILL_AHEAD, wal.identity.segment_bytes)
    cdef string path
    cdef int result
    if flush(wal) < 0:
        return -1
    result = write_zeros(wal, wal.fd, start, end)
    wal.written_end = end
    if result < 0 and result != -ENOSPC and result != -EDQUOT:
        path = segment_path(wal, wal.sequence)
        return log_fail(wal, result, b"writing the log", path.c_str(), start)
    return 0


cdef int log_end_batch(Wal *wal) noexcept nogil:
    """Make the batch durable, with one fdatasync unless the segment changed in between."""
    if encode_staged(wal, RECORD_ENDS_BATCH) < 0:
        return -1
    if wal.written_end < wal.cursor.offset < wal.flushed + LARGE_BATCH and not wal.working_entries.empty():
        if fill_ahead(wal) < 0:
            return -1
    return flush_and_sync(wal)
