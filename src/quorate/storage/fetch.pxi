"""Reading committed entries back from the segments while the log is being written, for members that are far behind.

The files may hold an index several times, because a new leader replaces entries by appending others. But index and term identify
an entry (Raft §5.3), and the caller knows the terms. So the reader passes over every record that is not the next wanted entry.

Segments have no index. A reader begins at the start of one, and a bookmark lets it continue where it has stopped. Each record is
checked against the chain of checksums. So a segment that is recycled meanwhile makes the read fail, and never yields other bytes.
"""

cdef enum:
    FETCH_BLOCK = 262144

# A segment that is being read, and the part of it that is in memory.
cdef struct SegmentWindow:
    FaultTable *faults
    int fd
    buffer *block    # one reference; the entries that are read share it
    uint64_t offset  # of the block in the file
    uint64_t length  # of the block; less than its size at the end of the file
    uint64_t end_offset  # nothing is read ahead beyond this, because a single entry keeps its whole block


cdef int load_window(SegmentWindow *window, uint64_t offset, uint64_t length) noexcept nogil:
    """Have so many bytes from `offset` on in the block. Return 0 or -errno."""
    cdef int64_t got
    if window.block != NULL and offset + length <= window.offset + window.length:
        return 0
    buffer_release(window.block)
    window.block = buffer_new(<uint32_t>max(length, min(window.end_offset - offset, <uint64_t>FETCH_BLOCK)))
    if window.block == NULL:
        return -ENOMEM
    got = io_read(window.faults, window.fd, window.block.bytes, window.block.length, offset)
    if got < 0:
        return <int>got
    window.offset = offset
    window.length = <uint64_t>got
    return 0 if window.length >= length else -EBADMSG


cdef inline const uint8_t *window_at(const SegmentWindow *window, uint64_t offset) noexcept nogil:
    return <const uint8_t *>window.block.bytes + (offset - window.offset)


cdef int enter_segment(SegmentWindow *window, Bookmark *bookmark) noexcept nogil:
    """Check the header of a segment, and move the bookmark to its first record."""
    cdef segment_header header
    cdef int result = load_window(window, 0, SEGMENT_HEADER)
    if result < 0:
        return result
    if segment_decode_header(window_at(window, 0), &header, &bookmark.chain) != 1 or header.sequence != bookmark.sequence:
        return -EBADMSG
    bookmark.salt = header.salt
    bookmark.offset = SEGMENT_HEADER
    return 0


cdef int read_record(SegmentWindow *window, const Bookmark *bookmark, record *fields, uint32_t *chain) noexcept nogil:
    """Check the record at the bookmark, and have it in the block. Return 0 or -errno."""
    cdef const uint8_t *header
    cdef int result = load_window(window, bookmark.offset, RECORD_HEADER)
    if result < 0:
        return result
    if not record_decode_header(window_at(window, bookmark.offset), bookmark.salt, fields):
        return -EBADMSG
    result = load_window(window, bookmark.offset, record_size(fields.length))
    if result < 0:
        return result
    header = window_at(window, bookmark.offset)
    return 0 if record_verify(header, header + RECORD_HEADER, fields, bookmark.chain, chain) else -EBADMSG


cdef int fetch_from_segment(SegmentWindow *window, Bookmark *bookmark, EntryRange *wanted, vector[entry] *out) noexcept nogil:
    """Read wanted entries, and take them off the range. Return 1 if the next segment is needed, else 0 or -errno."""
    cdef record fields
    cdef entry found
    cdef uint32_t chain = 0
    cdef int result = 0 if bookmark.offset else enter_segment(window, bookmark)
    while result == 0 and wanted.first_index <= wanted.last_index:
        result = read_record(window, bookmark, &fields, &chain)
        if result < 0:
            break
        if fields.kind == RECORD_SEAL:
            bookmark.sequence += 1
            bookmark.offset = 0
            return 1
        if (fields.kind & 0xF0) == RECORD_ENTRY and fields.index == wanted.first_index and fields.term == wanted.term:
            if fields.length > wanted.max_bytes and not out.empty():
                break
            found.term = fields.term
            found.kind = fields.kind & 0x0F
            found.length = fields.length
            found.offset = <uint32_t>(bookmark.offset + RECORD_HEADER - window.offset)
            found.data = buffer_retain(window.block) if fields.length else NULL
            out.push_back(found)
            wanted.max_bytes -= min(wanted.max_bytes, <uint64_t>fields.length)
            wanted.first_index += 1
            bookmark.index = fields.index
        bookmark.offset += record_size(fields.length)
        bookmark.chain = chain
    return result


cdef uint64_t first_segment_with(Wal *wal, uint64_t index) noexcept nogil:
    """Return the last segment that began when the log did not have this index. The entry is in it or later. 0: it is deleted."""
    cdef uint64_t sequence = 0
    cdef size_t i
    pthread_mutex_lock(&wal.lock)
    for i in range(wal.segments.size()):
        if wal.segments[i].last_index < index:
            sequence = wal.segments[i].sequence
    pthread_mutex_unlock(&wal.lock)
    return sequence


cdef int wal_fetch(Wal *wal, Bookmark *bookmark, EntryRange wanted, vector[entry] *out) noexcept nogil:
    """Read entries that are committed and durable into the empty `out`. For any thread.

    Return 0, or -errno if not even the first one can be read; -EBADMSG means damage. The caller releases the entries.
    """
    cdef SegmentWindow window
    cdef string path
    cdef uint64_t sequence = first_segment_with(wal, wanted.first_index)
    cdef int result = 1
    if sequence == 0:
        return -ENOENT
    if bookmark.sequence < sequence or bookmark.index == 0 or bookmark.index >= wanted.first_index:
        bookmark.sequence = sequence
        bookmark.offset = bookmark.index = 0
    window.faults = wal.faults
    window.end_offset = wal.identity.segment_bytes
    while result == 1:
        path = segment_path(wal, bookmark.sequence)
        result = window.fd = io_open(wal.faults, path.c_str(), O_RDONLY)
        if result >= 0:
            window.block = NULL
            result = fetch_from_segment(&window, bookmark, &wanted, out)
            buffer_release(window.block)
            io_close(window.fd)
    if result < 0:
        bookmark.index = 0
    return result if out.empty() else 0
