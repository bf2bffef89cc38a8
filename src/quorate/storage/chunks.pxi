"""Snapshot files, written and read in chunks without the GIL. Their content is bytes of the store.

    prologue │ head: term, index, configuration │ chunk 0 │ chunk 1 │ … │ end: size and number of chunks

A file is written under a temporary name, synced, renamed, and its directory synced. So a file with its final name is complete.

Every chunk is a record in one chain of checksums, and its offset follows from its number. So a reader can begin anywhere and
still check each chunk, and a writer can continue an unfinished file after its last complete chunk.
"""

cdef enum:
    SYNC_EVERY = 16777216  # bytes; a single sync at the end of a large snapshot would delay the log
    READING_SPEEDUP = 4    # checking a file may be so much faster than the pace of writing


# Writing -------------------------------------------------------------------------------------------------------------


cdef Writer *writer_new(FaultTable *faults) except NULL nogil:
    cdef Writer *writer = new Writer()
    writer.faults = faults
    writer.fd = -1
    writer.chunk = NULL
    writer.finished = writer.memory = False
    writer.reason = b""
    writer.salt = writer.chain = writer.chunk_bytes = writer.filled = 0
    writer.term = writer.index = writer.id = writer.offset = writer.chunks = writer.content = writer.unsynced = 0
    return writer


cdef void writer_free(Writer *writer) noexcept nogil:
    """Close the file. An unfinished one stays, and can be resumed or deleted."""
    if writer == NULL:
        return
    if writer.fd >= 0:
        io_close(writer.fd)
    free(writer.chunk)
    del writer


cdef int writer_failed(Writer *writer, int error, const char *reason) noexcept nogil:
    """Record the reason of a failure and return `error`."""
    writer.reason = reason
    return error


cdef int allocate_chunk(Writer *writer, uint32_t chunk_bytes) noexcept nogil:
    writer.chunk_bytes = chunk_bytes
    writer.chunk = <uint8_t *>malloc(record_size(chunk_bytes) + RECORD_HEADER + 16)
    return 0 if writer.chunk != NULL else writer_failed(writer, -ENOMEM, b"allocating memory for the snapshot")


cdef string snapshot_file(const string &directory, uint64_t index, uint64_t term, const char *ending) noexcept nogil:
    """Return the path of a snapshot; `ending` is "snap", or "part" for an unfinished one."""
    cdef char name[64]
    cdef string path = directory
    snprintf(name, sizeof(name), b"/%016llu-%016llu.%s", <unsigned long long>index, <unsigned long long>term, ending)
    path.append(<const char *>name)
    return path


cdef void writer_set_path(Writer *writer, const string &directory, uint64_t index, uint64_t term) noexcept nogil:
    """Set the paths of the snapshot. Without them, set `memory`: then it is written to anonymous memory."""
    writer.directory = directory
    writer.path = snapshot_file(directory, index, term, b"part")
    writer.final_path = snapshot_file(directory, index, term, b"snap")


cdef int snapshot_remove(FaultTable *faults, const string &directory, uint64_t index, uint64_t term) noexcept nogil:
    """Delete a finished snapshot durably."""
    cdef string path = snapshot_file(directory, index, term, b"snap")
    cdef int result = io_unlink(faults, path.c_str())
    return result if result < 0 else io_sync_directory(faults, directory.c_str(), -1)


cdef int writer_begin(Writer *writer, const snapshot_head *head, uint64_t term, uint64_t index,
                      uint32_t salt) noexcept nogil:
    """Create the file and write its head."""
    cdef uint64_t length = SNAPSHOT_HEAD_FIXED + head.configuration_length
    cdef uint64_t size = SNAPSHOT_PROLOGUE + record_size(length)
    cdef uint8_t *bytes
    cdef record fields
    cdef uint8_t *payload
    cdef int result
    if allocate_chunk(writer, head.chunk_bytes) < 0:
        return -ENOMEM
    writer.fd = system_anonymous_file() if writer.memory else io_open(writer.faults, writer.path.c_str(), O_RDWR | O_CREAT | O_TRUNC)
    if writer.fd < 0:
        return writer_failed(writer, -errno if writer.memory else writer.fd, b"creating the snapshot")
    bytes = <uint8_t *>malloc(size + length)
    if bytes == NULL:
        return writer_failed(writer, -ENOMEM, b"allocating memory for the snapshot")
    payload = bytes + size
    snapshot_encode_head(payload, head)
    memset(&fields, 0, sizeof(fields))
    fields.kind = RECORD_SNAPSHOT_HEAD
    fields.term = term
    fields.index = index
    fields.length = <uint32_t>length
    writer.salt = salt
    writer.term = term
    writer.index = index
    writer.id = head.id
    writer.chain = snapshot_encode_prologue(bytes, salt)
    writer.chain = record_encode(bytes + SNAPSHOT_PROLOGUE, &fields, payload, salt, writer.chain)
    result = io_write_bytes(writer.faults, writer.fd, bytes, size, 0)
    free(bytes)
    writer.offset = size
    return result if result == 0 else writer_failed(writer, result, b"writing the head of the snapshot")


cdef int write_chunk(Writer *writer) noexcept nogil:
    cdef uint64_t size = record_size(writer.filled)
    cdef record fields
    cdef int result
    memset(&fields, 0, sizeof(fields))
    fields.kind = RECORD_SNAPSHOT_CHUNK
    fields.index = writer.chunks
    fields.length = writer.filled
    record_encode_header(writer.chunk, &fields, writer.salt)
    writer.chain = record_encode_trailer(
        writer.chunk + RECORD_HEADER + writer.filled, writer.chunk, writer.chunk + RECORD_HEADER, writer.filled, writer.chain
    )
    result = io_write_bytes(writer.faults, writer.fd, writer.chunk, size, writer.offset)
    if result < 0:
        return writer_failed(writer, result, b"writing the snapshot")
    if not writer.memory:
        system_start_writing(writer.fd, <int64_t>writer.offset, <int64_t>size)
    writer.offset += size
    writer.chunks += 1
    writer.filled = 0
    writer.unsynced += size
    if writer.unsynced >= SYNC_EVERY and not writer.memory:
        writer.unsynced = 0
        result = io_sync(writer.faults, writer.fd)
        if result < 0:
            return writer_failed(writer, result, b"fdatasync of the snapshot")
    return 0


cdef int writer_append(Writer *writer, const uint8_t *bytes, uint64_t size) noexcept nogil:
    """Add content of any size."""
    cdef uint64_t part
    cdef int result
    while size:
        part = writer.chunk_bytes - writer.filled
        if part > size:
            part = size
        memcpy(writer.chunk + RECORD_HEADER + writer.filled, bytes, part)
        writer.filled += <uint32_t>part
        writer.content += part
        bytes += part
        size -= part
        if writer.filled == writer.chunk_bytes:
            result = write_chunk(writer)
            if result < 0:
                return result
    return 0


cdef int writer_seal(Writer *writer) noexcept nogil:
    """Write the end and make the file durable. It still has its temporary name."""
    cdef uint8_t payload[SNAPSHOT_END_BYTES]
    cdef uint8_t bytes[64]
    cdef record fields
    cdef int result
    if writer.filled:
        result = write_chunk(writer)
        if result < 0:
            return result
    memset(&fields, 0, sizeof(fields))
    fields.kind = RECORD_SNAPSHOT_END
    fields.term = writer.term
    fields.index = writer.index
    fields.length = SNAPSHOT_END_BYTES
    store_le64(payload, writer.content)
    store_le64(payload + 8, writer.chunks)
    writer.chain = record_encode(bytes, &fields, payload, writer.salt, writer.chain)
    result = io_write_bytes(writer.faults, writer.fd, bytes, record_size(SNAPSHOT_END_BYTES), writer.offset)
    if result < 0:
        return writer_failed(writer, result, b"writing the end of the snapshot")
    if writer.memory:
        writer.finished = True
        return 0
    result = io_fsync(writer.faults, writer.fd)
    return result if result == 0 else writer_failed(writer, result, b"fsync of the snapshot")


cdef int writer_publish(Writer *writer) noexcept nogil:
    """Give a sealed file its final name, durably. From now on a restart uses it."""
    cdef int result
    if writer.memory:
        return 0
    result = io_rename(writer.faults, writer.path.c_str(), writer.final_path.c_str())
    if result < 0:
        return writer_failed(writer, result, b"naming the snapshot")
    result = io_sync_directory(writer.faults, writer.directory.c_str(), -1)
    if result < 0:
        return writer_failed(writer, result, b"fsync of the directory of snapshots")
    writer.finished = True
    return 0


cdef int writer_finish(Writer *writer) noexcept nogil:
    """Seal the file and give it its final name."""
    cdef int result = writer_seal(writer)
    return result if result < 0 else writer_publish(writer)


# Reading -------------------------------------------------------------------------------------------------------------


cdef Reader *reader_new(FaultTable *faults) except NULL nogil:
    cdef Reader *reader = new Reader()
    reader.faults = faults
    reader.fd = -1
    reader.head_bytes = reader.chunk = NULL
    reader.salt = reader.head_chain = 0
    reader.term = reader.index = reader.first = reader.chunks = reader.content = reader.reason_offset = 0
    reader.cached = -1
    reader.reason = b""
    return reader


cdef void reader_free(Reader *reader) noexcept nogil:
    if reader == NULL:
        return
    if reader.fd >= 0:
        io_close(reader.fd)
    free(reader.head_bytes)
    free(reader.chunk)
    del reader


cdef int reader_damaged(Reader *reader, uint64_t offset, const char *reason) noexcept nogil:
    """Record where the file is damaged, and why, and return -EBADMSG."""
    reader.reason_offset = offset
    reader.reason = reason
    return -EBADMSG


cdef int64_t read_exactly(Reader *reader, void *out, uint64_t size, uint64_t offset) noexcept nogil:
    cdef int64_t got = io_read(reader.faults, reader.fd, out, size, offset)
    if got < 0:
        reader.reason_offset = offset
        reader.reason = b"reading the snapshot"
        return got
    return 0 if <uint64_t>got == size else reader_damaged(reader, offset + <uint64_t>got, b"the snapshot is truncated")


cdef int reader_head(Reader *reader) noexcept nogil:
    """Read prologue and head. The file may be unfinished."""
    cdef uint8_t bytes[SNAPSHOT_PROLOGUE + RECORD_HEADER]
    cdef uint8_t *header = bytes + SNAPSHOT_PROLOGUE
    cdef uint32_t chain = 0
    cdef uint64_t size
    cdef record fields
    cdef int64_t result
    result = read_exactly(reader, bytes, sizeof(bytes), 0)
    if result < 0:
        return <int>result
    result = snapshot_decode_prologue(bytes, &reader.salt, &chain)
    if result < 0:
        return reader_damaged(reader, 8, b"a newer version of Quorate wrote the snapshot")
    if (result == 0 or not record_decode_header(header, reader.salt, &fields) or fields.kind != RECORD_SNAPSHOT_HEAD
            or fields.length > SNAPSHOT_HEAD_FIXED + SNAPSHOT_CONFIGURATION_MAX):
        return reader_damaged(reader, 0, b"the file is not a snapshot, or its head is damaged")
    size = record_size(fields.length)
    reader.head_bytes = <uint8_t *>malloc(size)
    if reader.head_bytes == NULL:
        reader.reason = b"allocating memory for the snapshot"
        return -ENOMEM
    result = read_exactly(reader, reader.head_bytes, size, SNAPSHOT_PROLOGUE)
    if result < 0:
        return <int>result
    if (not record_verify(reader.head_bytes, reader.head_bytes + RECORD_HEADER, &fields, chain, &reader.head_chain)
            or not snapshot_decode_head(reader.head_bytes + RECORD_HEADER, fields.length, &reader.head)):
        return reader_damaged(reader, SNAPSHOT_PROLOGUE, b"the head of the snapshot is damaged")
    reader.term = fields.term
    reader.index = fields.index
    reader.first = SNAPSHOT_PROLOGUE + size
    reader.chunk = <uint8_t *>malloc(RECORD_TRAILER + record_size(reader.head.chunk_bytes))
    if reader.chunk == NULL:
        reader.reason = b"allocating memory for the snapshot"
        return -ENOMEM
    return 0


cdef int verify_after(Reader *reader, const uint8_t *trailer, const record *fields, uint64_t offset) noexcept nogil:
    """Check a record with the chain value of the record before, which is in the 4 bytes before this one."""
    cdef const uint8_t *header = trailer + RECORD_TRAILER
    cdef uint32_t before = (<uint32_t>trailer[0] | <uint32_t>trailer[1] << 8 | <uint32_t>trailer[2] << 16
                            | <uint32_t>trailer[3] << 24)
    cdef uint32_t ignored = 0
    # A chain value with fewer than two bits set is stored inverted (record.c), so a stored value can mean two.
    if record_verify(header, header + RECORD_HEADER, fields, before, &ignored):
        return 0
    if (~before & (~before - 1)) == 0 and record_verify(header, header + RECORD_HEADER, fields, ~before, &ignored):
        return 0
    return reader_damaged(reader, offset, b"the checksum of the snapshot is wrong")


cdef int reader_open(Reader *reader, int fd) noexcept nogil:
    """Read head and end of a finished snapshot, and check its size. Take ownership of the descriptor."""
    cdef uint8_t bytes[RECORD_TRAILER + 64]
    cdef uint8_t *header = bytes + RECORD_TRAILER
    cdef uint64_t end, rest, last
    cdef uint64_t end_size = record_size(SNAPSHOT_END_BYTES)
    cdef int64_t size
    cdef record fields
    cdef int64_t result
    reader.fd = fd
    result = reader_head(reader)
    if result < 0:
        return <int>result
    size = io_size(fd)
    if size < <int64_t>(reader.first + end_size):
        return reader_damaged(reader, size if size > 0 else 0, b"the snapshot is not finished")
    end = <uint64_t>size - end_size
    result = read_exactly(reader, bytes, RECORD_TRAILER + end_size, end - RECORD_TRAILER)
    if result < 0:
        return <int>result
    if (not record_decode_header(header, reader.salt, &fields) or fields.kind != RECORD_SNAPSHOT_END
            or fields.length != SNAPSHOT_END_BYTES or fields.term != reader.term or fields.index != reader.index):
        return reader_damaged(reader, end, b"the end of the snapshot is missing or damaged")
    result = verify_after(reader, bytes, &fields, end)
    if result < 0:
        return <int>result
    reader.content = load_le64(header + RECORD_HEADER)
    reader.chunks = load_le64(header + RECORD_HEADER + 8)
    rest = reader.content % reader.head.chunk_bytes
    if reader.chunks != reader.content // reader.head.chunk_bytes + (1 if rest else 0) or reader.content > <uint64_t>size:
        return reader_damaged(reader, end, b"the number of chunks does not match the size of the content")
    last = reader.first + (reader.content // reader.head.chunk_bytes) * record_size(reader.head.chunk_bytes)
    if last + (record_size(rest) if rest else 0) != end:
        return reader_damaged(reader, end, b"the size of the file does not match the end of the snapshot")
    return 0


cdef int load_chunk(Reader *reader, uint64_t number, uint64_t length) noexcept nogil:
    cdef uint64_t offset = snapshot_chunk_offset(reader.first, number, reader.head.chunk_bytes)
    cdef record fields
    cdef int64_t result
    if reader.cached == <int64_t>number:
        return 0
    reader.cached = -1
    result = read_exactly(reader, reader.chunk, RECORD_TRAILER + record_size(length), offset - RECORD_TRAILER)
    if result < 0:
        return <int>result
    if (not record_decode_header(reader.chunk + RECORD_TRAILER, reader.salt, &fields) or fields.kind != RECORD_SNAPSHOT_CHUNK
            or fields.length != length or fields.index != number):
        return reader_damaged(reader, offset, b"a chunk of the snapshot is damaged")
    result = verify_after(reader, reader.chunk, &fields, offset)
    if result < 0:
        return <int>result
    reader.cached = <int64_t>number
    return 0


cdef int64_t reader_read(Reader *reader, uint64_t offset, uint8_t *out, uint64_t size) noexcept nogil:
    """Copy up to `size` bytes of content from `offset` on; fewer only at the end. Check every chunk."""
    cdef uint64_t done = 0
    cdef uint64_t number, within, length, part
    cdef int result
    if offset > reader.content:
        reader.reason = b"the offset is after the end of the snapshot"
        return -EINVAL
    if size > reader.content - offset:
        size = reader.content - offset
    while done < size:
        number = (offset + done) // reader.head.chunk_bytes
        within = (offset + done) % reader.head.chunk_bytes
        length = reader.content - number * reader.head.chunk_bytes
        if length > reader.head.chunk_bytes:
            length = reader.head.chunk_bytes
        result = load_chunk(reader, number, length)
        if result < 0:
            return result
        part = length - within
        if part > size - done:
            part = size - done
        memcpy(out + done, reader.chunk + RECORD_TRAILER + RECORD_HEADER + within, part)
        done += part
    return <int64_t>done


cdef int reader_prove(Reader *reader, Pacer *pacer) noexcept nogil:
    """Read and check every chunk, at the pace of `pacer` unless it is NULL. Return 0 if the whole content is readable."""
    cdef uint64_t number, length
    cdef int result
    reader.cached = -1
    for number in range(reader.chunks):
        length = reader.content - number * reader.head.chunk_bytes
        if length > reader.head.chunk_bytes:
            length = reader.head.chunk_bytes
        if pacer != NULL:
            pacer_wait(pacer, length // READING_SPEEDUP)
        result = load_chunk(reader, number, length)
        if result < 0:
            return result
    return 0


cdef int writer_resume(Writer *writer, Reader *reader) noexcept nogil:
    """Continue an unfinished file after its last complete chunk, and remove what follows."""
    cdef uint64_t where = reader.first
    cdef uint32_t chain = reader.head_chain
    cdef uint32_t after = 0
    cdef uint64_t size = record_size(reader.head.chunk_bytes)
    cdef int64_t got
    cdef record fields
    cdef uint8_t *bytes = reader.chunk
    cdef int result
    if allocate_chunk(writer, reader.head.chunk_bytes) < 0:
        return -ENOMEM
    while True:
        got = io_read(writer.faults, writer.fd, bytes, size, where)
        if got < 0:
            return writer_failed(writer, <int>got, b"reading the unfinished snapshot")
        if <uint64_t>got < size or not record_decode_header(bytes, reader.salt, &fields):
            break
        if (fields.kind != RECORD_SNAPSHOT_CHUNK or fields.index != writer.chunks or fields.length != reader.head.chunk_bytes
                or not record_verify(bytes, bytes + RECORD_HEADER, &fields, chain, &after)):
            break
        chain = after
        writer.chunks += 1
        where += size
    writer.salt = reader.salt
    writer.chain = chain
    writer.term = reader.term
    writer.index = reader.index
    writer.id = reader.head.id
    writer.content = writer.chunks * reader.head.chunk_bytes
    writer.offset = where
    result = io_truncate(writer.faults, writer.fd, where)
    return result if result == 0 else writer_failed(writer, result, b"truncating the unfinished snapshot")
