"""Reading the log at the start of a node: every segment in order, and every record checked.

This file only reads; log.pxi removes a torn tail. The rules of the log:

    entry        follows the last one, or replaces it and all entries after its index
    hard state   term and commit index never decrease
    base         a snapshot covers the entries up to here
    reset        a snapshot replaces the whole log

Only the end of the last segment may be torn, because a crash interrupted the last write. Everything else that is wrong is
damage, and raises StorageError with file, offset, reason and advice.

A log may be much larger than the memory. So this check keeps no entries, only where they are, and :class:`Pieces` reads them
afterwards.
"""

cdef enum:
    PIECE_BYTES = 1048576  # of the records that are read at once

ADVICE = (
    "Nothing was changed. Keep a copy of the directory; then restore this node from a snapshot, or remove it from "
    "the cluster and add it again with an empty directory"
)


cdef Replay *replay_new() except NULL:
    cdef Replay *replay = new Replay()
    replay.hard_state.term = replay.hard_state.vote = replay.hard_state.commit = 0
    replay.base.term = replay.base.index = 0
    replay.last = replay.start = replay.base
    replay.group = 0
    replay.records = 0
    replay.began = False
    replay.batch_start = 0
    return replay


cdef void replay_begin(Replay *replay, const segment_header *header) noexcept nogil:
    """Begin after the last entry before the first segment, which its header names."""
    replay.start.index = replay.last.index = header.last_index
    replay.start.term = replay.last.term = header.last_term
    replay.began = True


cdef uint64_t term_at(const Replay *replay, uint64_t index) noexcept nogil:
    """Return the term of an entry from `start` to `last`."""
    cdef size_t i = replay.extents.size()
    if index == replay.start.index:
        return replay.start.term
    while replay.extents[i - 1].first_index > index:
        i -= 1
    return replay.extents[i - 1].term


cdef void truncate_from(Replay *replay, uint64_t index) noexcept nogil:
    """Remove the entries from `index` on."""
    while not replay.extents.empty() and replay.extents.back().first_index >= index:
        replay.extents.pop_back()
    if not replay.extents.empty():
        replay.extents.back().last_index = index - 1
    if replay.start.index >= index:
        # The replaced entries were in segments that are deleted, so the term before them is unknown: 0.
        replay.start.index = index - 1
        replay.start.term = 0
    replay.last.term = term_at(replay, index - 1)
    replay.last.index = index - 1


cdef void note_entry(Replay *replay, const record *fields, bint has_replaced) noexcept nogil:
    """Note where the entry of the current record is."""
    cdef Extent extent
    if (
        has_replaced or replay.extents.empty() or replay.extents.back().term != fields.term
        or replay.extents.back().first.sequence != replay.current.sequence
    ):
        extent.first_index = fields.index
        extent.term = fields.term
        extent.first = replay.current
        replay.extents.push_back(extent)
    replay.extents.back().last_index = fields.index
    replay.extents.back().end_offset = replay.current.offset + record_size(fields.length)


cdef const char *replay_entry(Replay *replay, const record *fields) noexcept nogil:
    cdef bint replaces = fields.index <= replay.last.index
    if fields.kind & 0x0F >= ENTRY_KINDS:
        return b"unknown kind of entry: a newer version of Quorate wrote it"
    if fields.index == 0 or fields.index > replay.last.index + 1:
        return b"an entry leaves a gap after the last one"
    if fields.index <= replay.base.index:
        return b"an entry replaces one that a snapshot contains"
    if replaces:
        if fields.index <= replay.hard_state.commit:
            return b"an entry replaces a committed one"
        truncate_from(replay, fields.index)
    if fields.term < replay.last.term:
        return b"the term of an entry is lower than that of the entry before"
    note_entry(replay, fields, replaces)
    replay.last.term = fields.term
    replay.last.index = fields.index
    return NULL


cdef const char *replay_base(Replay *replay, const record *fields) noexcept nogil:
    if fields.index < replay.base.index:
        return b"the base is lower than the one before"
    if fields.index > replay.last.index:
        return b"the base is after the last entry"
    if fields.index > replay.start.index:
        if term_at(replay, fields.index) != fields.term:
            return b"a base contradicts the term of its entry"
        replay.start.index = fields.index
        replay.start.term = fields.term
    if fields.index == replay.start.index:
        if replay.start.term == 0:
            replay.start.term = fields.term
        if replay.start.term != fields.term:
            return b"a base contradicts the term of its entry"
    if replay.last.index == replay.start.index:
        replay.last.term = replay.start.term
    replay.base.term = fields.term
    replay.base.index = fields.index
    return NULL


cdef const char *replay_record(Replay *replay, const record *fields, const uint8_t *payload) noexcept nogil:
    """Apply one record. Return which rule of the log it violates, or NULL."""
    replay.records += 1
    if fields.group != replay.group:
        return b"a record of another Raft group: a newer version of Quorate wrote it"
    if (fields.kind & 0xF0) == RECORD_ENTRY:
        return replay_entry(replay, fields)
    if fields.kind == RECORD_HARD_STATE:
        if fields.length != 8:
            return b"the hard state has a wrong size"
        if fields.term < replay.hard_state.term:
            return b"the term of the hard state is lower than the one before"
        if fields.index < replay.hard_state.commit:
            return b"the commit index is lower than the one before"
        replay.hard_state.term = fields.term
        replay.hard_state.commit = fields.index
        replay.hard_state.vote = load_le64(payload)
        return NULL
    if fields.length:
        return b"the record has a payload, which its kind must not have"
    if fields.kind == RECORD_BASE:
        return replay_base(replay, fields)
    if fields.kind == RECORD_RESET:
        replay.extents.clear()
        replay.base.term = replay.last.term = replay.start.term = fields.term
        replay.base.index = replay.last.index = replay.start.index = fields.index
        return NULL
    if fields.kind == RECORD_MARK or fields.kind == RECORD_SEAL:
        return NULL
    return b"unknown kind of record: a newer version of Quorate wrote it"


cdef int scan_segment(Replay *replay, const uint8_t *bytes, uint64_t size, uint32_t salt, record_cursor *cursor,
                      const char **reason) noexcept nogil:
    """Apply the records of a segment from the cursor on. Return RECORD_GOOD if a seal ends it, else the last status."""
    cdef record fields
    cdef const uint8_t *payload
    cdef record_cursor before
    cdef int status
    while True:
        before = cursor[0]
        status = record_scan(bytes, size, salt, cursor, &fields, &payload, reason)
        if status != RECORD_GOOD:
            return status
        if before.ended:
            replay.batch_start = before.offset
        replay.current.offset = before.offset
        replay.current.chain = before.chain
        reason[0] = replay_record(replay, &fields, payload)
        if reason[0] != NULL:
            cursor[0] = before
            return RECORD_CORRUPT
        if fields.kind == RECORD_SEAL:
            return RECORD_GOOD


cdef list entry_tuples(uint64_t first_index, vector[entry] *entries):
    cdef entry *stored
    cdef size_t i
    cdef list tuples = []
    for i in range(entries.size()):
        stored = &entries[0][i]
        payload = (<const char *>entry_bytes(stored))[:stored.length] if stored.length else b""
        tuples.append((first_index + i, stored.term, stored.kind, payload))
    return tuples


def segment_files(str directory):
    """Return the names of the segment files in a log directory, by sequence number."""
    files = {}
    for name in os.listdir(directory):
        stem, _, ending = name.partition(".")
        if ending == "log" and len(stem) == 16 and stem.isdecimal():
            files[int(stem)] = name
    return dict(sorted(files.items()))


@cython.final
cdef class Replayed:
    """The content of a log directory. Returned by :func:`replay`."""

    def __cinit__(self):
        self.replay = replay_new()
        self.segments = []
        self.last_batches = []

    def __dealloc__(self):
        del self.replay

    @property
    def hard_state(self):
        """(term, vote or 0, commit index)"""
        return self.replay.hard_state.term, self.replay.hard_state.vote, self.replay.hard_state.commit

    @property
    def base(self):
        """(term, index) of the last entry that a snapshot covers; (0, 0) without a snapshot."""
        return self.replay.base.term, self.replay.base.index

    @property
    def last(self):
        """(term, index) of the last entry, or the base."""
        return self.replay.last.term, self.replay.last.index

    @property
    def records(self):
        """Number of records that were read."""
        return self.replay.records

    def term_of(self, uint64_t index):
        """Return the term of an entry after the base, or of the base."""
        if index == self.replay.base.index:
            return self.replay.base.term
        if index <= self.replay.start.index or index > self.replay.last.index:
            raise InvalidArgument(f"entry {index} is not in the log: it has {self.replay.start.index + 1} to "
                                  f"{self.replay.last.index}")
        return term_at(self.replay, index)

    def entries(self):
        """Return the entries after the base: a list of (index, term, kind, bytes). See :meth:`entries_after`."""
        return list(self.entries_after(0))

    def entries_after(self, uint64_t index):
        """Yield the entries after this index and after the base, as (index, term, kind, bytes).

        They are read from the files, so a later snapshot must not have replaced them. Raises StorageError.
        """
        cdef Pieces pieces = Pieces(self, index)
        while pieces.read():
            yield from entry_tuples(pieces.first_index, &pieces.entries)


@cython.final
cdef class Pieces:
    """Reads the entries of a replayed log that follow an index, about PIECE_BYTES at a time."""

    def __cinit__(self, Replayed replayed not None, uint64_t after):
        self.replayed = replayed
        self.first_index = max(after, replayed.replay.start.index) + 1

    def __dealloc__(self):
        entries_release(self.entries.data(), self.entries.size())

    cdef bint read(self) except -1:
        """Replace `entries` by the next ones. Return False at the end of the log."""
        cdef Replay *replay = self.replayed.replay
        cdef const Extent *extent
        cdef EntryRange wanted
        cdef SegmentWindow window
        cdef int result
        self.first_index += self.entries.size()
        entries_release(self.entries.data(), self.entries.size())
        self.entries.clear()
        if self.first_index > replay.last.index:
            return False
        while replay.extents[self.extent].last_index < self.first_index:
            self.extent += 1
            self.bookmark.offset = 0
        extent = &replay.extents[self.extent]
        if self.bookmark.offset == 0:
            self.bookmark = extent.first
        # The header of a record may be larger than its payload, so their number has a limit too.
        last_index = min(extent.last_index, self.first_index + PIECE_BYTES // record_size(0))
        wanted = EntryRange(self.first_index, last_index, extent.term, PIECE_BYTES)
        segments = self.replayed.segments
        path = segments[extent.first.sequence - segments[0][1]][0]
        window.faults = table_of(self.replayed.faults)
        window.fd = check(io_open(window.faults, os.fsencode(path), O_RDONLY), "opening the segment", path)
        window.block = NULL
        window.end_offset = extent.end_offset
        with nogil:
            result = fetch_from_segment(&window, &self.bookmark, &wanted, &self.entries)
            buffer_release(window.block)
            io_close(window.fd)
        check(result if result <= 0 else -EBADMSG, f"reading entry {wanted.first_index}", path)
        return True


cdef read_segment(Replayed self, str path, uint64_t sequence, FaultTable *faults, uint32_t *chain, bytearray content):
    """Replay one segment. All are read into the same `content`, because new memory costs more time than the reading."""
    cdef segment_header header
    cdef record_cursor cursor
    cdef uint8_t *data
    cdef uint32_t seed = 0
    cdef int64_t size, got, end
    cdef int fd, status
    cdef const char *reason = b""
    fd = check(io_open(faults, os.fsencode(path), O_RDONLY), "opening the segment", path)
    try:
        size = check(io_size(fd), "reading the size", path)
        if size < SEGMENT_HEADER:
            raise StorageError("the segment is shorter than its header", file=path, offset=size, advice=ADVICE)
        PyByteArray_Resize(content, size)
        data = <uint8_t *>PyByteArray_AS_STRING(content)
        with nogil:
            got = io_read(faults, fd, data, size, 0)
        check(got, "reading", path)
        status = segment_decode_header(data, &header, &seed)
        if status < 0:
            raise StorageError("a newer version of Quorate wrote the segment", file=path, offset=0,
                               advice="Start that version or a newer one")
        if status == 0:
            raise StorageError("the segment header is damaged", file=path, offset=0, advice=ADVICE)
        if got != size or <uint64_t>size != header.segment_bytes:
            raise StorageError(f"the segment has {got} bytes instead of {header.segment_bytes}", file=path,
                               offset=got, advice=ADVICE)
        if header.sequence != sequence:
            raise StorageError(f"the file contains segment {header.sequence}, so it has a wrong name", file=path, offset=16,
                               advice=ADVICE)
        identity = ((<char *>header.cluster)[:16], header.node, header.incarnation)
        if self.cluster is None:
            self.cluster, self.node, self.incarnation = identity
            self.segment_bytes = header.segment_bytes
        elif (self.cluster, self.node, self.incarnation) != identity:
            raise StorageError("the segment belongs to another cluster, node or incarnation", file=path, offset=32,
                               advice="It was copied from another directory; move it away. " + ADVICE)
        cursor.offset = SEGMENT_HEADER
        cursor.chain = seed
        cursor.batch = 0xFFFF
        cursor.ended = 1
        sealed = False
        if not self.replay.began:
            replay_begin(self.replay, &header)
        elif not self.segments[-1][3]:
            check_orphan(self, path, data, size)
            return
        elif header.chain_in != chain[0]:
            raise StorageError("the chain of checksums is broken: the segment does not continue the one before", file=path,
                               offset=84,
                               advice=ADVICE)
        elif header.last_index != self.replay.last.index or header.last_term != self.replay.last.term:
            raise StorageError("the segment does not continue the one before", file=path, offset=64, advice=ADVICE)
        self.replay.batch_start = SEGMENT_HEADER
        self.replay.current = Bookmark(0, sequence, 0, header.salt, 0)
        with nogil:
            status = scan_segment(self.replay, data, size, header.salt, &cursor, &reason)
        if status == RECORD_CORRUPT or status == RECORD_NO_SPACE:
            raise StorageError((<bytes>reason).decode() or "the segment has no end", file=path,
                               offset=cursor.offset, advice=ADVICE)
        sealed = status == RECORD_GOOD
        end = size
        while end > <int64_t>cursor.offset and data[end - 1] == 0:
            end -= 1
        if status == RECORD_TORN:
            # If another segment follows, check_orphan makes sure that it is empty.
            self.cut = (path, cursor.offset, end - <int64_t>cursor.offset, (<bytes>reason).decode())
        self.last_batches.append((path, self.replay.batch_start, cursor.offset))
        self.segments.append((path, header.sequence, header.last_index, sealed, cursor.offset))
        chain[0] = cursor.chain
        self.cursor = cursor
        self.salt = header.salt
    finally:
        io_close(fd)


cdef check_orphan(Replayed self, str path, const uint8_t *data, int64_t size):
    """Accept a segment after one without a seal if it is empty: a crash interrupted the change of segments."""
    if not record_is_zero(data + SEGMENT_HEADER, size - SEGMENT_HEADER):
        before = self.segments[-1]
        raise StorageError("the segment is not complete, although a later one has records", file=before[0],
                           offset=before[4], advice=ADVICE)
    self.orphan = path


def replay(str directory, Faults faults=None, *, progress=None):
    """Read all segments of a log directory and return a :class:`Replayed`.

    ``progress`` is called with the number of segments read, and of all. Raises StorageError for damage; a torn tail is none.
    """
    cdef Replayed result = Replayed()
    cdef uint32_t chain = 0
    cdef uint64_t sequence
    result.faults = faults
    files = segment_files(directory)
    content = bytearray()
    expected = None
    for number, (sequence, name) in enumerate(files.items()):
        path = f"{directory}/{name}"
        if expected is not None and sequence != expected:
            raise StorageError(f"segment {expected} is missing before this one", file=path, advice=ADVICE)
        if result.orphan is not None:
            raise StorageError("a segment is not complete although later ones follow",
                               file=result.segments[-1][0], offset=result.segments[-1][4], advice=ADVICE)
        read_segment(result, path, sequence, table_of(faults), &chain, content)
        expected = sequence + 1
        if progress is not None:
            progress(number + 1, len(files))
    if files:
        validate(result)
    return result


cdef validate(Replayed result):
    """Check the rules that involve the whole log."""
    cdef Replay *log = result.replay
    path, _, _, sealed, offset = result.segments[-1]
    if sealed:
        # A segment is sealed only after its successor has its name.
        raise StorageError("the segment after this one is missing", file=path, offset=offset, advice=ADVICE)
    if log.start.index > log.base.index:
        raise StorageError(f"entries {log.base.index + 1} to {log.start.index} are missing: older segments were deleted",
                           file=result.segments[0][0], offset=0, advice=ADVICE)
    if log.hard_state.commit > log.last.index:
        raise StorageError(f"the log ends at entry {log.last.index}, but entry {log.hard_state.commit} is committed", file=path,
                           offset=offset, advice=ADVICE)
