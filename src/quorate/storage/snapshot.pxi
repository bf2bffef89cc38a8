"""The Python classes for snapshot files: a writer for an unfinished one, and a reader for a finished one.

They call chunks.pxi without the GIL. snapshots.py decides which snapshots there are.
"""


cdef object meta_of(Reader *reader):
    return SnapshotMeta(
        term=reader.term, index=reader.index,
        configuration=(<char *>reader.head.configuration)[:reader.head.configuration_length],
        configuration_index=reader.head.configuration_index, id=reader.head.id, content_format=reader.head.content_format,
        chunk_bytes=reader.head.chunk_bytes, cluster=(<char *>reader.head.cluster)[:16], node=reader.head.node,
        incarnation=reader.head.incarnation,
    )


cdef raise_if_failed(int result, const char *reason, object path, object offset):
    """Raise the exception for a negative ``result``."""
    advice = "Delete the file, or restore it from a copy: another snapshot or another member has the data"
    if result == -EBADMSG:
        raise StorageError((<bytes>reason).decode(), file=path, offset=offset, advice=advice)
    if result == -ENOMEM:
        raise MemoryError
    if result < 0:
        check(result, (<bytes>reason).decode(), path, offset)


@cython.final
cdef class SnapshotWriter:
    """An unfinished snapshot, from :meth:`Snapshots.create` or :meth:`Snapshots.resume`. Use it in one thread at a time.

    ``meta`` describes it. :meth:`write` adds content, and :meth:`finish` makes the snapshot durable and visible. Without
    :meth:`finish` and :meth:`discard` the file stays, and can be resumed from :attr:`offset`, rounded down to whole chunks.
    """

    def __dealloc__(self):
        writer_free(self.native)

    @property
    def offset(self):
        """Bytes of content that were written."""
        return self.native.content

    @property
    def descriptor(self):
        """The file descriptor, for :class:`Snapshots`."""
        return self.native.fd

    def write(self, bytes content not None):
        """Add content. Raises StorageError if the disk fails; then discard the snapshot."""
        cdef const uint8_t *data = <const uint8_t *><const char *>content
        cdef uint64_t size = len(content)
        cdef int result
        if self.native.finished:
            raise InvalidArgument("cannot write to this snapshot: it is finished")
        with nogil:
            result = writer_append(self.native, data, size)
        raise_if_failed(result, self.native.reason, self.path, self.native.offset)

    def finish(self):
        """Make the snapshot durable, and visible once it was read back. Returns its path, or None in memory."""
        cdef int result
        if self.native.finished:
            raise InvalidArgument("cannot write to this snapshot: it is finished")
        with nogil:
            result = writer_finish(self.native)
        raise_if_failed(result, self.native.reason, self.path, self.native.offset)
        return self.owner._finished(self)

    def close(self):
        """Close the file, which can be resumed later."""
        writer_free(self.native)
        self.native = writer_new(NULL)
        self.native.finished = True

    def discard(self):
        """Close and delete an unfinished snapshot."""
        finished = self.native.finished
        self.close()
        if not finished:
            self.owner._discarded(self)

    def __repr__(self):
        return f"SnapshotWriter({self.meta!r}, {self.native.content} bytes{', finished' if self.native.finished else ''})"


@cython.final
cdef class SnapshotReader:
    """A finished snapshot, from :meth:`Snapshots.open`. Use it in one thread at a time."""

    def __dealloc__(self):
        reader_free(self.native)

    @property
    def size(self):
        """Bytes of the content."""
        return self.native.content

    def read(self, uint64_t offset, uint64_t size):
        """Return up to ``size`` bytes of content from ``offset`` on; fewer only at the end.

        Every chunk is checked. Raises StorageError if the file is damaged.
        """
        cdef int64_t result
        cdef uint8_t *at
        if offset > self.native.content:
            raise InvalidArgument(f"invalid offset {offset}: the content has {self.native.content} bytes")
        size = min(size, self.native.content - offset)
        data = bytearray(size)
        at = <uint8_t *><char *>data
        with nogil:
            result = reader_read(self.native, offset, at, size)
        if result < 0:
            raise_if_failed(<int>result, self.native.reason, self.path, self.native.reason_offset)
        return bytes(data)

    def chunks(self, uint64_t offset=0):
        """Yield the content from ``offset`` on, one chunk at a time."""
        while offset < self.native.content:
            step = self.native.head.chunk_bytes - offset % self.native.head.chunk_bytes
            part = self.read(offset, step)
            yield part
            offset += len(part)

    def prove(self):
        """Read and check everything. Raises StorageError if the file is damaged."""
        cdef int result
        with nogil:
            result = reader_prove(self.native, NULL)
        raise_if_failed(result, self.native.reason, self.path, self.native.reason_offset)

    def close(self):
        """Close the file."""
        reader_free(self.native)
        self.native = reader_new(NULL)

    def __enter__(self):
        return self

    def __exit__(self, *ignored):
        self.close()

    def __repr__(self):
        return f"SnapshotReader({self.meta!r}, {self.native.content} bytes)"


def begin_writer(owner, meta, str directory, Faults faults=None):
    """Return a writer of a new file; without a directory, of one in memory."""
    cdef SnapshotWriter writer = SnapshotWriter.__new__(SnapshotWriter)
    cdef snapshot_head head
    cdef bytes configuration = meta.configuration
    cdef uint64_t term = meta.term
    cdef uint64_t index = meta.index
    cdef uint32_t salt
    cdef int result
    if len(configuration) > SNAPSHOT_CONFIGURATION_MAX:
        raise InvalidArgument(f"configuration too large: {len(configuration)} bytes; the limit is "
                              f"{SNAPSHOT_CONFIGURATION_MAX}")
    if meta.chunk_bytes % 8 or not 0 < meta.chunk_bytes <= SNAPSHOT_CHUNK_MAX:
        raise InvalidArgument(f"invalid chunk_bytes={meta.chunk_bytes}: expected a multiple of 8, at most "
                              f"{SNAPSHOT_CHUNK_MAX}")
    writer.native = writer_new(table_of(faults))
    writer.faults, writer.owner, writer.meta = faults, owner, meta
    writer.native.memory = directory is None
    if directory is not None:
        writer_set_path(writer.native, os.fsencode(directory), index, term)
        writer.path = os.fsdecode(<bytes>writer.native.path)
    memcpy(head.cluster, <const char *>(<bytes>meta.cluster), 16)
    head.node, head.incarnation, head.id = meta.node, meta.incarnation, meta.id
    head.configuration_index, head.content_format = meta.configuration_index, meta.content_format
    head.chunk_bytes, head.configuration_length = meta.chunk_bytes, len(configuration)
    head.configuration = <const uint8_t *><const char *>configuration
    salt = (meta.id ^ meta.id >> 32) & 0xFFFFFFFF
    with nogil:
        result = writer_begin(writer.native, &head, term, index, salt)
    raise_if_failed(result, writer.native.reason, writer.path, None)
    return writer


def resume_writer(owner, str directory, uint64_t index, uint64_t term, Faults faults=None):
    """Return a writer that continues an unfinished file. Raises StorageError if the head of the file is damaged."""
    cdef SnapshotWriter writer = SnapshotWriter.__new__(SnapshotWriter)
    cdef Reader *reader = reader_new(table_of(faults))
    cdef int result
    writer.native = writer_new(table_of(faults))
    writer.faults, writer.owner = faults, owner
    writer_set_path(writer.native, os.fsencode(directory), index, term)
    writer.path = path = os.fsdecode(<bytes>writer.native.path)
    try:
        writer.native.fd = check(io_open(table_of(faults), os.fsencode(path), O_RDWR), "opening the unfinished snapshot", path)
        reader.fd = fcntl(writer.native.fd, F_DUPFD_CLOEXEC, 3)
        with nogil:
            result = reader_head(reader)
        raise_if_failed(result, reader.reason, path, reader.reason_offset)
        writer.meta = meta_of(reader)
        with nogil:
            result = writer_resume(writer.native, reader)
        raise_if_failed(result, writer.native.reason, path, None)
    finally:
        reader_free(reader)
    return writer


def open_reader(str path, int descriptor=-1, Faults faults=None):
    """Return a reader of a finished file, by its path, or by a descriptor for one in memory."""
    cdef SnapshotReader reader = SnapshotReader.__new__(SnapshotReader)
    cdef int fd, result
    reader.native = reader_new(table_of(faults))
    reader.faults, reader.path = faults, path
    fd = fcntl(descriptor, F_DUPFD_CLOEXEC, 3) if path is None else io_open(table_of(faults), os.fsencode(path), O_RDONLY)
    check(fd, "opening the snapshot", path)
    with nogil:
        result = reader_open(reader.native, fd)
    raise_if_failed(result, reader.native.reason, path, reader.native.reason_offset)
    reader.meta = meta_of(reader.native)
    return reader
