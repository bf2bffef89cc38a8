"""The Raft log in memory: entries by index, cheap to append, to remove at either end, and to share.

Entries are stored in blocks of fixed size: appending never moves an entry, compaction removes whole blocks, and an index is
found by a division. Payloads are slices of reference-counted buffers. The log also keeps the configurations among its entries,
because a node needs the one in force at any index (Raft §6). Of entries that are evicted from memory, it keeps only the terms.
Nothing here depends on roles, quorums or files.
"""

cdef enum:
    RECLAIM_BYTES = 1048576  # payload that one call frees: the allocator returns large buffers to the kernel, which is slow
    SLAB_BYTES = 16384       # the small payloads that Python appends share buffers of this size
    LOADED_TAIL = 16384      # applied entries that stay in memory at most while a log is loaded
    LOADED_TAIL_BYTES = 4194304

# Not a constant: if GCC knows this bound, it copies a payload with `rep movs`, which takes several times as long as memcpy.
cdef Py_ssize_t SLAB_PAYLOAD_MAX = 2048


cdef size_t evicted_span(Log *log, uint64_t index) noexcept nogil:
    """Return the position in ``evicted_terms`` of an entry that is only on disk."""
    cdef size_t i = log.evicted_terms.size() - 1
    while log.evicted_terms[i].first > index:
        i -= 1
    return i


cdef bint log_term(Log *log, uint64_t index, uint64_t *term) noexcept nogil:
    """Store the term at ``index``, which may also be the snapshot's. Return False if the log does not know it."""
    if index > log.last_index or index < log.snapshot_index:
        return False
    if index == log.snapshot_index:
        term[0] = log.snapshot_term
    elif index == log.last_index:
        term[0] = log.last_term
    elif index <= log.evicted_index:
        term[0] = log.evicted_terms[evicted_span(log, index)].second
    else:
        term[0] = log_at(log, index).term
    return True


cdef bint log_matches(Log *log, uint64_t index, uint64_t term) noexcept nogil:
    """Whether the entry at ``index`` has this ``term``. Then all entries before it agree too (Raft §5.3: Log Matching)."""
    cdef uint64_t own
    return log_term(log, index, &own) and own == term


cdef uint64_t log_conflict_by_term(Log *log, uint64_t index, uint64_t term) noexcept nogil:
    """Return the last index up to ``index`` whose term is at most ``term``: no later entry can agree (Raft §5.3).

    The search ends at the snapshot, because committed entries never conflict.
    """
    cdef uint64_t own
    if index > log.last_index:
        return index
    while index > log.snapshot_index and log_term(log, index, &own) and own > term:
        index -= 1
    return index


cdef inline uint64_t *block_bytes(entry *block) noexcept nogil:
    """Return the sum of the payloads in a block, with which a whole block is removed without reading its entries."""
    return <uint64_t *>(block + LOG_BLOCK)


cdef inline void remove_entry(Log *log, uint64_t index) noexcept nogil:
    cdef entry *removed = log_at(log, index)
    log.payload_bytes -= removed.length
    block_bytes(log.blocks[(index - log.base) // LOG_BLOCK])[0] -= removed.length
    entry_release(removed)


cdef int add_block(Log *log) except -1 nogil:
    cdef entry *block = <entry *>malloc(LOG_BLOCK * sizeof(entry) + sizeof(uint64_t))
    if block == NULL:
        with gil:
            raise MemoryError("out of memory for entries of the Raft log")
    block_bytes(block)[0] = 0
    if log.blocks.empty():
        log.base = log.last_index + 1
    log.blocks.push_back(block)
    return 0


cdef inline entry *add_entry(Log *log, uint64_t term, uint32_t length) except NULL nogil:
    """Lengthen the log by an entry of this term and length, and return it. The caller fills in all of it."""
    cdef entry *block
    if log.blocks.empty() or (log.last_index + 1 - log.base) % LOG_BLOCK == 0:
        add_block(log)
    block = log.blocks.back()
    block_bytes(block)[0] += length
    log.payload_bytes += length
    log.appended_bytes += length
    log.last_term = term
    log.last_index += 1
    return block + (log.last_index - log.base) % LOG_BLOCK


cdef int log_append(Log *log, const entry *new_entry) except -1 nogil:
    """Append an entry, and take over the caller's reference to its payload."""
    add_entry(log, new_entry.term, new_entry.length)[0] = new_entry[0]
    return 0


cdef int log_append_configuration(Log *log, uint64_t index, const Configuration *configuration) except -1 nogil:
    """Record the configuration in the entry at ``index``."""
    cdef pair[uint64_t, Configuration] recorded
    recorded.first = index
    recorded.second = configuration[0]
    log.configurations.push_back(recorded)
    return 0


cdef void log_truncate(Log *log, uint64_t index) noexcept nogil:
    """Remove the entries from ``index`` on, and their configurations."""
    cdef uint64_t at
    cdef uint64_t term = 0
    if index <= log.evicted_index:
        index = log.evicted_index + 1
    at = log.last_index
    while at >= index:
        remove_entry(log, at)
        at -= 1
    if index <= log.last_index:
        log_term(log, index - 1, &term)
        log.last_index = index - 1
        log.last_term = term
    while log.blocks.size() and (log.blocks.size() - 1) * LOG_BLOCK + log.base > log.last_index:
        free(log.blocks.back())
        log.blocks.pop_back()
    while log.configurations.size() > 1 and log.configurations.back().first >= index:
        log.configurations.pop_back()


cdef int log_compact(Log *log, uint64_t index) except -1 nogil:
    """Remove the entries up to and including ``index``, which becomes ``snapshot_index``.

    Whole blocks are only detached, because freeing a million entries at once would delay the next event.
    :func:`log_reclaim` frees them in portions.
    """
    cdef uint64_t term = 0
    if index <= log.snapshot_index:
        return 0
    log_term(log, index, &term)
    log.snapshot_index = index
    log.snapshot_term = term
    if index >= log.evicted_index:
        log.evicted_terms.clear()
        remove_head(log, index)
    while log.evicted_terms.size() > 1 and log.evicted_terms[1].first <= index + 1:
        log.evicted_terms.pop_front()
    while log.configurations.size() > 1 and log.configurations[1].first <= index:
        log.configurations.pop_front()
    return 0


cdef int remove_head(Log *log, uint64_t index) except -1 nogil:
    """Remove the entries up to and including ``index`` from memory."""
    cdef uint64_t at = log.evicted_index + 1
    while log.blocks.size() and (log.base + LOG_BLOCK <= index + 1 or index == log.last_index):
        detach_first_block(log)
        at = log.base
    log.evicted_index = index
    if log.blocks.empty():
        log.base = index + 1
    else:
        while at <= index:
            remove_entry(log, at)
            at += 1
    return 0


cdef int log_evict_first(Log *log) except -1 nogil:
    """Free the first entry in memory, but remember its term."""
    cdef uint64_t index = log.evicted_index + 1
    cdef uint64_t term = log_at(log, index).term
    if log.evicted_terms.empty() or log.evicted_terms.back().second != term:
        log.evicted_terms.push_back(pair[uint64_t, uint64_t](index, term))
    remove_entry(log, index)
    log.evicted_index = index
    if index + 1 == log.base + LOG_BLOCK:
        free(log.blocks.front())
        log.blocks.pop_front()
        log.base += LOG_BLOCK
    return 0


cdef int detach_first_block(Log *log) except -1 nogil:
    """Remove the first block from the log, and leave its entries to :func:`log_reclaim`."""
    cdef pair[entry_pointer, uint32_t] block
    block.first = log.blocks.front()
    block.second = <uint32_t>min(<uint64_t>LOG_BLOCK, log.last_index + 1 - log.base)
    log.reclaimable.push_back(block)
    log.payload_bytes -= block_bytes(block.first)[0]
    log.blocks.pop_front()
    log.base += LOG_BLOCK
    return 0


cdef void log_reclaim(Log *log, uint64_t entries_max) noexcept nogil:
    """Free up to ``entries_max`` entries of the detached blocks, fewer if they are large."""
    cdef uint64_t bytes = 0
    cdef entry *reclaimed
    while entries_max and bytes < RECLAIM_BYTES and not log.reclaimable.empty():
        if log.reclaimable_slot < log.reclaimable.front().second:
            reclaimed = log.reclaimable.front().first + log.reclaimable_slot
            bytes += reclaimed.length
            entry_release(reclaimed)
            log.reclaimable_slot += 1
            entries_max -= 1
        else:
            free(log.reclaimable.front().first)
            log.reclaimable.pop_front()
            log.reclaimable_slot = 0


cdef int log_reset(
    Log *log, uint64_t index, uint64_t term, uint64_t configuration_index, const Configuration *configuration
) except -1 nogil:
    """Discard all entries and continue after a snapshot that ends at (index, term) (Raft §7, Figure 13, rule 7)."""
    cdef Configuration copy = configuration[0]  # the original may be an element of the list that is cleared
    while not log.blocks.empty():
        detach_first_block(log)
    log.snapshot_index = log.evicted_index = log.last_index = index
    log.evicted_terms.clear()
    log.snapshot_term = log.last_term = term
    log.base = index + 1
    log.configurations.clear()
    log_append_configuration(log, configuration_index, &copy)
    return 0


cdef void log_clear(Log *log) noexcept nogil:
    """Free all entries. The configurations stay."""
    cdef uint64_t count, at = log.evicted_index + 1
    while at <= log.last_index:
        count = min(LOG_BLOCK - (at - log.base) % LOG_BLOCK, log.last_index + 1 - at)
        entries_release(log_at(log, at), count)
        at += count
    while log.blocks.size():
        free(log.blocks.back())
        log.blocks.pop_back()
    while not log.reclaimable.empty():
        log_reclaim(log, LOG_BLOCK)
    log.last_index = log.evicted_index = log.snapshot_index
    log.evicted_terms.clear()
    log.last_term = log.snapshot_term
    log.payload_bytes = 0
    log.base = log.snapshot_index + 1


cdef Configuration *log_configuration(Log *log, uint64_t index, uint64_t *at) noexcept nogil:
    """Return the configuration in force at ``index``, and store the index of its entry in ``at``."""
    cdef size_t i = log.configurations.size() - 1
    while i > 0 and log.configurations[i].first > index:
        i -= 1
    at[0] = log.configurations[i].first
    return &log.configurations[i].second


# For Python

cdef object entry_object(uint64_t index, const entry *source):
    return Entry(index, source.term, <unsigned int>source.kind,
                 PyBytes_FromStringAndSize(<const char *>entry_bytes(source), source.length))


cdef int raise_too_large(Py_ssize_t length) except -1:
    raise LimitExceeded(f"entry too large: {length} bytes; the limit is {ENTRY_BYTES_MAX} bytes (ENTRY_BYTES_MAX)")


cdef inline int entry_fill(object data, uint64_t term, unsigned int kind, entry *result) except -1:
    """Copy ``data`` into a new buffer, whose only reference belongs to ``result``."""
    cdef Py_buffer view
    cdef Py_ssize_t length
    result.term = term
    result.kind = kind
    result.offset = 0
    result.data = NULL
    if PyBytes_CheckExact(data):
        length = PyBytes_GET_SIZE(data)
        if length > <Py_ssize_t>ENTRY_BYTES_MAX:
            raise_too_large(length)
        if length:
            result.data = buffer_from(PyBytes_AS_STRING(data), <uint32_t>length)
    else:
        PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
        length = view.len
        if length > <Py_ssize_t>ENTRY_BYTES_MAX:
            PyBuffer_Release(&view)
            raise_too_large(length)
        if length:
            result.data = buffer_from(view.buf, <uint32_t>length)
        PyBuffer_Release(&view)
    result.length = <uint32_t>length
    if length and result.data == NULL:
        raise MemoryError(f"out of memory for an entry of {length} bytes")
    return 0


cdef int entry_from_data(object data, uint64_t term, unsigned int kind, EntryRef *result) except -1:
    """Copy ``data`` (bytes-like) into a new buffer that ``result`` owns."""
    cdef entry filled
    entry_fill(data, term, kind, &filled)
    result[0] = EntryRef(filled)
    entry_release(&filled)
    return 0


cdef int log_check(Log *log, uint64_t index, bint with_snapshot) except -1:
    """Raise unless ``index`` is in the log."""
    if index <= log.snapshot_index and not (with_snapshot and index == log.snapshot_index):
        raise Compacted(f"log index {index} is compacted: the first available index is {log.snapshot_index + 1}",
                        first_available=log.snapshot_index + 1)
    if index > log.last_index:
        raise InvalidArgument(f"invalid log index {index}: the last index is {log.last_index}")
    return 0


cdef list log_entries(Log *log, uint64_t lo, uint64_t hi):
    cdef uint64_t at
    cdef list entries = []
    if lo < hi:
        log_check(log, lo, False)
        log_check(log, hi - 1, False)
        if lo <= log.evicted_index:
            raise Compacted(f"log index {lo} is only on disk: the first index in memory is {log_first(log)}",
                            first_available=log_first(log))
    for at in range(lo, hi):
        entries.append(entry_object(at, log_at(log, at)))
    return entries


@cython.final
cdef class RaftLog:
    """The log of one group, in memory. Its indexes begin at ``snapshot_index + 1`` and have no gap.

    ``snapshot_index`` and ``snapshot_term`` belong to the last entry that a snapshot replaced (0, 0: none);
    ``configuration`` is the :class:`~quorate.raft.Configuration` in that snapshot.

    A :class:`~quorate.raft.Raft` takes ownership of its log. After that only the protocol may change it, and methods that
    would change it raise :class:`~quorate.errors.InvalidArgument`.

    >>> log = RaftLog()
    >>> log.append(1, b"set x 1")
    1
    >>> log.append_many(2, [b"a", b"b"])
    3
    >>> log.term(3), log.entries(1, 2)
    (2, [Entry(index=1, term=1, kind=0, data=b'set x 1')])
    >>> log.compact(2)
    >>> log.first_index, log.last_index, len(log)
    (3, 3, 1)
    """

    def __cinit__(self, *, uint64_t snapshot_index=0, uint64_t snapshot_term=0, configuration=None, entries=()):
        cdef Configuration native
        cdef uint64_t configuration_index = 0
        self.owned_by_raft = False
        self.busy = 0
        if (snapshot_index == 0) != (snapshot_term == 0):
            raise InvalidArgument(f"invalid snapshot_index={snapshot_index} with snapshot_term={snapshot_term}: "
                                  "set both, or neither")
        if configuration is not None:
            configuration_from_object(configuration, &native)
            configuration_index = configuration.index
            if configuration_index > snapshot_index:
                raise InvalidArgument(f"invalid configuration with index {configuration_index}: the snapshot ends at "
                                      f"{snapshot_index}, so its configuration cannot be newer")
        log_reset(&self.log, snapshot_index, snapshot_term, configuration_index, &native)
        for item in entries:
            if item.index != self.log.last_index + 1:
                raise InvalidArgument(f"invalid entry with index {item.index}: the next index is {self.log.last_index + 1}")
            self.append_one(item.term, item.data, item.kind)

    def __dealloc__(self):
        slab_close(&self.slab)
        log_clear(&self.log)

    def __len__(self):
        return log_length(&self.log)

    def __repr__(self):
        return (f"<RaftLog {self.log.snapshot_index + 1}..{self.log.last_index}, {len(self)} entries, "
                f"{self.log.payload_bytes} B, last term {self.log.last_term}>")

    @property
    def first_index(self):
        """Index of the first entry; ``last_index + 1`` if there is none."""
        return self.log.snapshot_index + 1

    @property
    def last_index(self):
        """Index of the last entry, or of the snapshot if there is none."""
        return self.log.last_index

    @property
    def snapshot_index(self):
        """Index of the last entry that was compacted; 0 if none was."""
        return self.log.snapshot_index

    @property
    def snapshot_term(self):
        """Term of the entry at ``snapshot_index``."""
        return self.log.snapshot_term

    @property
    def payload_bytes(self):
        """Payload of all entries, in bytes."""
        return self.log.payload_bytes

    @property
    def configuration(self):
        """The newest :class:`~quorate.raft.Configuration` in the log."""
        cdef pair[uint64_t, Configuration] *newest = &self.log.configurations.back()
        return configuration_object(newest.first, &newest.second)

    cdef int enter(self) except -1:
        if quorate_enter(&self.busy):
            raise InvalidArgument("this log is in use by another thread: call it from one thread at a time")
        return 0

    def term(self, uint64_t index, /):
        """Return the term of the entry at ``index``, which may also be ``snapshot_index``.

        Raises Compacted for a lower index, InvalidArgument for one after the end.
        """
        cdef uint64_t term
        self.enter()
        try:
            log_check(&self.log, index, True)
            log_term(&self.log, index, &term)
            return term
        finally:
            quorate_leave(&self.busy)

    def entries(self, uint64_t lo, uint64_t hi, /):
        """Return the entries from ``lo`` to ``hi`` - 1. Raises Compacted or InvalidArgument if the log does not have them."""
        self.enter()
        try:
            return log_entries(&self.log, lo, hi)
        finally:
            quorate_leave(&self.busy)

    cdef int check_change(self, uint64_t term) except -1:
        if self.owned_by_raft:
            raise InvalidArgument("this log belongs to a Raft: change it by proposals to that Raft")
        if term < self.log.last_term:
            raise InvalidArgument(f"invalid term {term}: the last entry has term {self.log.last_term}, and terms never "
                                  "decrease")
        if term == 0:
            raise InvalidArgument("invalid term 0: terms start at 1")
        return 0

    def append(self, uint64_t term, data, unsigned int kind=0, /):
        """Append an entry and return its index.

        ``data`` is bytes-like and is copied once. Raises LimitExceeded above ENTRY_BYTES_MAX, InvalidArgument for a term below
        the last one, an unknown kind, or bytes that are not a configuration.
        """
        self.enter()
        try:
            self.append_one(term, data, kind)
            return self.log.last_index
        finally:
            quorate_leave(&self.busy)

    cdef int append_one(self, uint64_t term, object data, unsigned int kind) except -1:
        cdef entry new_entry
        cdef uint32_t length
        if self.owned_by_raft or term < self.log.last_term or term == 0:
            self.check_change(term)
        if kind == ENTRY_COMMAND and PyBytes_CheckExact(data) and 0 < PyBytes_GET_SIZE(data) <= SLAB_PAYLOAD_MAX:
            length = <uint32_t>PyBytes_GET_SIZE(data)
            if not slab_has_room(&self.slab, length) and slab_open(&self.slab, buffer_new(SLAB_BYTES)) < 0:
                raise MemoryError(f"out of memory for an entry of {length} bytes")
            slab_fill(&self.slab, add_entry(&self.log, term, length), term, ENTRY_COMMAND, PyBytes_AS_STRING(data), length)
            return 0
        entry_fill(data, term, kind, &new_entry)
        if kind != ENTRY_COMMAND:
            self.check_kind(&new_entry, kind)
        return log_append(&self.log, &new_entry)

    cdef int check_kind(self, entry *new_entry, unsigned int kind) except -1:
        """Record the configuration in an entry that is not a command. Release the entry if it is not valid."""
        cdef Configuration configuration
        if kind >= ENTRY_KINDS:
            entry_release(new_entry)
            raise InvalidArgument(f"invalid entry kind {kind}: expected COMMAND, NOOP or CONFIGURATION")
        if kind == ENTRY_CONFIGURATION:
            if configuration_decode(entry_bytes(new_entry), new_entry.length, &configuration) != <Py_ssize_t>new_entry.length:
                entry_release(new_entry)
                raise InvalidArgument(f"invalid configuration entry of {new_entry.length} bytes: expected the result of "
                                      "encode_configuration()")
            log_append_configuration(&self.log, self.log.last_index + 1, &configuration)
        return 0

    cdef int evict_applied(self, uint64_t applied) except -1:
        """Keep only a tail of the entries up to `applied` in memory, while a long log is loaded. They must be durable."""
        cdef Log *log = &self.log
        while log_first(log) < applied and (log.payload_bytes > LOADED_TAIL_BYTES or applied - log.evicted_index > LOADED_TAIL):
            history_add(&self.evicted_spans, log_first(log), log_at(log, log_first(log)), applied)
            log_evict_first(log)
        return 0

    def append_many(self, uint64_t term, data, /):
        """Append several commands, which share one buffer, and return the last index.

        ``data`` is a sequence of bytes-like objects. If one of them is invalid, none is appended.
        """
        # Copy the list: another thread, or the code of a buffer, could change the original meanwhile.
        cdef list items = list(data)
        cdef Py_ssize_t i
        for i in range(len(items)):
            if not PyBytes_CheckExact(<object>PyList_GET_ITEM(items, i)):
                items[i] = bytes(memoryview(items[i]))
        self.enter()
        try:
            self.append_all(term, items)
            return self.log.last_index
        finally:
            quorate_leave(&self.busy)

    cdef int append_all(self, uint64_t term, list items) except -1:
        cdef Py_ssize_t i, count = len(items), total = 0, length
        cdef PyObject *item  # borrowed: no other code can change the list
        cdef buffer *shared
        cdef uint8_t *at
        cdef entry new_entry
        if self.owned_by_raft or term < self.log.last_term or term == 0:
            self.check_change(term)
        for i in range(count):
            length = PyBytes_GET_SIZE(<object>PyList_GET_ITEM(items, i))
            if length > <Py_ssize_t>ENTRY_BYTES_MAX:
                raise_too_large(length)
            total += length
        if count == 0:
            return 0
        if total > 0x7fffffff:
            raise LimitExceeded(f"batch too large: {total} bytes; the limit is 2 GiB: append it in parts")
        shared = buffer_new(<uint32_t>total)
        if shared == NULL:
            raise MemoryError(f"out of memory for a batch of {total} bytes")
        at = <uint8_t *>shared.bytes
        new_entry.term = term
        new_entry.kind = ENTRY_COMMAND
        new_entry.data = shared
        try:
            for i in range(count):
                item = PyList_GET_ITEM(items, i)
                new_entry.length = <uint32_t>PyBytes_GET_SIZE(<object>item)
                new_entry.offset = <uint32_t>(at - <uint8_t *>shared.bytes)
                memcpy(at, PyBytes_AS_STRING(<object>item), new_entry.length)
                at += new_entry.length
                buffer_retain(shared)
                log_append(&self.log, &new_entry)
        finally:
            buffer_release(shared)
        return 0

    def truncate(self, uint64_t index, /):
        """Remove the entries from ``index`` on. Raises Compacted if a snapshot has replaced that entry."""
        self.enter()
        try:
            self.check_change(self.log.last_term or 1)
            if index <= self.log.snapshot_index:
                log_check(&self.log, index, False)
            log_truncate(&self.log, index)
            slab_close(&self.slab)
        finally:
            quorate_leave(&self.busy)

    def compact(self, uint64_t index, /):
        """Remove the entries up to and including ``index``. Raises InvalidArgument if it is after the end."""
        self.enter()
        try:
            self.check_change(self.log.last_term or 1)
            if index > self.log.last_index:
                log_check(&self.log, index, False)
            log_compact(&self.log, index)
            slab_close(&self.slab)
            while not self.log.reclaimable.empty():
                log_reclaim(&self.log, LOG_BLOCK)
        finally:
            quorate_leave(&self.busy)
