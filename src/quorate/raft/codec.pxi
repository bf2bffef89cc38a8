"""The byte form of messages, events and updates.

It begins with a version byte and a kind byte. Numbers are LEB128 varints of at most ten bytes; a message begins with a bit set
of its numbers that are not 0. The entries of a decoded message are slices of the received buffer, so a payload is copied once
between socket and log. A length from the input is compared with the bytes that follow before memory is allocated for it.
"""

cdef enum:
    VERSION = 1
    KIND_MESSAGE = 1
    KIND_EVENT = 2
    KIND_UPDATE = 3
    NUMBERS = 20
    LIST_MAX = 1 << 20


# Writing

cdef int put_byte(vector[uint8_t] *out, uint8_t x) except -1 nogil:
    out.push_back(x)
    return 0


cdef int put(vector[uint8_t] *out, uint64_t x) except -1 nogil:
    while x >= 0x80:
        out.push_back(<uint8_t>(x | 0x80))
        x >>= 7
    out.push_back(<uint8_t>x)
    return 0


cdef int put_bytes(vector[uint8_t] *out, const uint8_t *data, size_t length) except -1 nogil:
    if length:
        out.insert(out.end(), data, data + length)
    return 0


cdef int put_entries(vector[uint8_t] *out, const vector[EntryRef] *entries) except -1 nogil:
    cdef size_t i
    cdef const EntryRef *ref
    put(out, entries.size())
    for i in range(entries.size()):
        ref = &entries[0][i]
        put(out, ref.term)
        put_byte(out, <uint8_t>ref.kind)
        put(out, ref.length)
        put_bytes(out, entry_bytes(<const entry *>ref), ref.length)
    return 0


cdef int put_configuration(vector[uint8_t] *out, const Configuration *configuration) except -1 nogil:
    cdef size_t at, size = configuration_size(configuration)
    put(out, size)
    at = out.size()
    out.resize(at + size)
    configuration_write(configuration, &out[0][at])
    return 0


cdef void numbers_of(const NativeMessage *message, uint64_t *numbers) noexcept nogil:
    """Copy the numbers of a message, in the order of the byte form."""
    numbers[0] = message.group
    numbers[1] = message.sender
    numbers[2] = message.receiver
    numbers[3] = message.term
    numbers[4] = message.incarnation
    numbers[5] = message.index
    numbers[6] = message.log_term
    numbers[7] = message.commit
    numbers[8] = message.round
    numbers[9] = message.id
    numbers[10] = message.reject_index
    numbers[11] = message.hint_index
    numbers[12] = message.hint_term
    numbers[13] = message.offset
    numbers[14] = message.length
    numbers[15] = message.size
    numbers[16] = message.digest
    numbers[17] = message.configuration_index
    numbers[18] = message.leader
    numbers[19] = message.status


cdef int message_encode(const NativeMessage *message, vector[uint8_t] *out) except -1 nogil:
    """Append the byte form of ``message`` to ``out``."""
    cdef uint64_t numbers[NUMBERS]
    cdef uint64_t present = 0
    cdef int i
    numbers_of(message, numbers)
    for i in range(NUMBERS):
        if numbers[i]:
            present |= <uint64_t>1 << i
    put_byte(out, VERSION)
    put_byte(out, KIND_MESSAGE)
    put_byte(out, message.type)
    # The first bit means `quiet` in an AppendEntries, and `pre_vote` elsewhere.
    put_byte(
        out, (1 if message.pre_vote or message.quiet else 0) | (2 if message.transfer else 0) | (4 if message.success else 0)
    )
    put(out, present)
    for i in range(NUMBERS):
        if numbers[i]:
            put(out, numbers[i])
    put_entries(out, &message.entries)
    if message.type == INSTALL_SNAPSHOT:
        put_configuration(out, &message.configuration)
        put(out, message.data.length)
        put_bytes(out, entry_bytes(<const entry *>&message.data), message.data.length)
    return 0


# Reading

cdef struct Reader:
    buffer *owner  # entries become slices of it
    const uint8_t *at
    const uint8_t *end
    bint bad


cdef uint64_t get(Reader *reader) noexcept nogil:
    cdef uint64_t x = 0
    cdef int shift = 0
    cdef uint8_t byte
    while reader.at < reader.end and shift < 64:
        byte = reader.at[0]
        reader.at += 1
        if shift == 63 and byte > 1:
            break
        x |= <uint64_t>(byte & 0x7F) << shift
        if byte < 0x80:
            if byte == 0 and shift:
                break  # a longer form of the same number; only the shortest is valid
            return x
        shift += 7
    reader.bad = True
    return 0


cdef uint64_t get_at_most(Reader *reader, uint64_t bound) noexcept nogil:
    cdef uint64_t x = get(reader)
    if x > bound:
        reader.bad = True
        return 0
    return x


cdef uint8_t get_byte(Reader *reader, uint8_t bound) noexcept nogil:
    cdef uint8_t byte
    if reader.at >= reader.end or reader.at[0] > bound:
        reader.bad = True
        return 0
    byte = reader.at[0]
    reader.at += 1
    return byte


cdef int get_slice(Reader *reader, uint64_t length, EntryRef *result) except -1 nogil:
    cdef entry slice
    if reader.bad or length > <uint64_t>(reader.end - reader.at):
        reader.bad = True
        return 0
    slice.term = 0
    slice.kind = 0
    slice.length = <uint32_t>length
    slice.offset = <uint32_t>(reader.at - <const uint8_t *>reader.owner.bytes) if length else 0
    slice.data = reader.owner if length else NULL
    result[0] = EntryRef(slice)
    reader.at += length
    return 0


cdef int get_entries(Reader *reader, vector[EntryRef] *entries, uint64_t most) except -1 nogil:
    cdef uint64_t i, term, length
    cdef uint64_t count = get_at_most(reader, most)
    cdef uint8_t kind
    cdef EntryRef ref
    if count > <uint64_t>(reader.end - reader.at) // 3:
        reader.bad = True  # an entry takes at least three bytes, so the count is false: allocate nothing
        return 0
    entries.reserve(count)
    for i in range(count):
        term = get(reader)
        kind = get_byte(reader, ENTRY_KINDS - 1)
        length = get_at_most(reader, ENTRY_BYTES_MAX)
        get_slice(reader, length, &ref)
        if reader.bad:
            return 0
        ref.term = term
        ref.kind = kind
        entries.push_back(ref)
    return 0


cdef int get_configuration(Reader *reader, Configuration *configuration) except -1 nogil:
    cdef uint64_t size = get(reader)
    if reader.bad or size > <uint64_t>(reader.end - reader.at):
        reader.bad = True
        return 0
    if configuration_decode(reader.at, size, configuration) != <Py_ssize_t>size:
        reader.bad = True
        return 0
    reader.at += size
    return 0


cdef int get_message(Reader *reader, NativeMessage *message) except -1 nogil:
    cdef uint64_t numbers[NUMBERS]
    cdef uint64_t present, length
    cdef uint8_t flags
    cdef int i
    message.type = get_byte(reader, MESSAGE_TYPES - 1)
    flags = get_byte(reader, 7)
    present = get_at_most(reader, (<uint64_t>1 << NUMBERS) - 1)
    for i in range(NUMBERS):
        numbers[i] = 0
        if present >> i & 1:
            numbers[i] = get(reader)
            if numbers[i] == 0:
                reader.bad = True
    if message.type == 0 or numbers[19] >= STATUSES or reader.bad:
        reader.bad = True
        return 0
    message.quiet = flags & 1 and message.type == APPEND_ENTRIES
    message.pre_vote = flags & 1 and not message.quiet
    message.transfer = flags >> 1 & 1
    message.success = flags >> 2 & 1
    message.group = numbers[0]
    message.sender = numbers[1]
    message.receiver = numbers[2]
    message.term = numbers[3]
    message.incarnation = numbers[4]
    message.index = numbers[5]
    message.log_term = numbers[6]
    message.commit = numbers[7]
    message.round = numbers[8]
    message.id = numbers[9]
    message.reject_index = numbers[10]
    message.hint_index = numbers[11]
    message.hint_term = numbers[12]
    message.offset = numbers[13]
    message.length = numbers[14]
    message.size = numbers[15]
    message.digest = numbers[16]
    message.configuration_index = numbers[17]
    message.leader = numbers[18]
    message.status = <uint8_t>numbers[19]
    get_entries(reader, &message.entries, MESSAGE_ENTRIES_MAX)
    if message.type == INSTALL_SNAPSHOT and not reader.bad:
        get_configuration(reader, &message.configuration)
        length = get_at_most(reader, ENTRY_BYTES_MAX)
        get_slice(reader, length, &message.data)
    return 0


cdef Py_ssize_t message_decode(buffer *owner, uint32_t offset, uint32_t length, NativeMessage *message) except -2 nogil:
    """Read a message from ``owner``, whose slices its entries share. Return its length, or -1 if the bytes are not valid."""
    cdef Reader reader
    reader.owner = owner
    reader.at = <const uint8_t *>owner.bytes + offset
    reader.end = reader.at + length
    reader.bad = False
    if length < 2 or reader.at[0] != VERSION or reader.at[1] != KIND_MESSAGE:
        return -1
    reader.at += 2
    get_message(&reader, message)
    if reader.bad:
        return -1
    return reader.at - (<const uint8_t *>owner.bytes + offset)


# Events and updates, for transcripts, replays and tools: their numbers in a fixed order.

EVENT_CLASSES = (
    None, Tick, Receive, Propose, ProposeChange, Persisted, Applied,
    SnapshotPersisted, SnapshotFailed, ReadIndex, TransferLeadership, Campaign,
    ForgetLeader, Compact, Unreachable, LeaderConnectionClosed, DiskStalled, Fetched,
)  # fmt: skip


cdef int put_event(vector[uint8_t] *out, const NativeEvent *event) except -1 nogil:
    cdef size_t i
    put_byte(out, VERSION)
    put_byte(out, KIND_EVENT)
    put_byte(out, event.type)
    put_byte(out, event.mode)
    put(out, event.now_us)
    put(out, event.id)
    put(out, event.ticket)
    put(out, event.index)
    put(out, event.term)
    put(out, event.size)
    put(out, event.digest)
    put_entries(out, &event.entries)
    put(out, event.changes.size())
    for i in range(event.changes.size()):
        put_byte(out, event.changes[i].type)
        put(out, event.changes[i].id)
        put(out, event.changes[i].incarnation)
        put(out, event.changes[i].endpoint.size())
        put_bytes(out, <const uint8_t *>event.changes[i].endpoint.data(), event.changes[i].endpoint.size())
    if event.type == RECEIVE:
        message_encode(event.message, out)
    return 0


cdef object get_event(Reader *reader):
    cdef uint8_t type = get_byte(reader, EVENT_TYPES - 1)
    cdef uint8_t mode = get_byte(reader, JOINT_MODES - 1)
    cdef Event event
    cdef Message handle
    cdef NativeMessage message
    cdef Change change
    cdef uint64_t i, count, size
    if reader.bad or type == 0:
        reader.bad = True
        return None
    event = EVENT_CLASSES[type].__new__(EVENT_CLASSES[type])
    event.native.type = type
    event.native.mode = mode
    event.native.now_us = get(reader)
    event.native.id = get(reader)
    event.native.ticket = get(reader)
    event.native.index = get(reader)
    event.native.term = get(reader)
    event.native.size = get(reader)
    event.native.digest = get(reader)
    get_entries(reader, &event.native.entries, LIST_MAX)
    count = get_at_most(reader, MEMBERS_MAX)
    for i in range(count):
        change.type = get_byte(reader, CHANGE_TYPES - 1)
        change.id = get(reader)
        change.incarnation = get(reader)
        size = get_at_most(reader, MEMBER_PLACE_MAX)
        if reader.bad or size > <uint64_t>(reader.end - reader.at):
            reader.bad = True
            return None
        change.endpoint.assign(<const char *>reader.at, size)
        reader.at += size
        if change.type == 0:
            reader.bad = True
        event.native.changes.push_back(change)
    if type == PROPOSE and event.native.entries.empty():
        reader.bad = True
    if type == RECEIVE and not reader.bad:
        if get_byte(reader, 255) != VERSION or get_byte(reader, 255) != KIND_MESSAGE:
            reader.bad = True
        else:
            get_message(reader, &message)
            handle = message_from(&message)
            event.message = handle
            event.native.message = &handle.native
    return event


cdef int put_messages(vector[uint8_t] *out, const vector[NativeMessage] *messages) except -1 nogil:
    cdef size_t i
    put(out, messages.size())
    for i in range(messages.size()):
        message_encode(&messages[0][i], out)
    return 0


cdef int put_handles(vector[uint8_t] *out, list handles) except -1:
    put(out, len(handles))
    for handle in handles:
        message_encode(&(<Message>handle).native, out)
    return 0


cdef int get_messages(Reader *reader, vector[NativeMessage] *messages) except -1:
    cdef uint64_t i, count = get_at_most(reader, LIST_MAX)
    for i in range(count):
        if get_byte(reader, 255) != VERSION or get_byte(reader, 255) != KIND_MESSAGE:
            reader.bad = True
        if reader.bad:
            return 0
        messages.resize(messages.size() + 1)
        get_message(reader, &messages.back())
    return 0


cdef int put_update(vector[uint8_t] *out, Update update) except -1:
    cdef NativeUpdate *native = &update.native
    cdef size_t i
    put_byte(out, VERSION)
    put_byte(out, KIND_UPDATE)
    put_byte(out, (1 if native.has_hard_state else 0) | (2 if native.sync else 0) | (4 if native.has_chunk else 0)
             | (0 if native.fetches.empty() else 8))
    put_byte(out, native.role)
    for number in (native.ticket, native.hard_state.term, native.hard_state.vote, native.hard_state.commit,
                   native.first_index, native.apply_index, native.deadline_us, native.term, native.leader, native.commit):
        put(out, number)
    put_entries(out, &native.entries)
    put_entries(out, &native.apply)
    if native.has_chunk:
        for number in (native.chunk.index, native.chunk.term, native.chunk.offset, native.chunk.size, native.chunk.digest):
            put(out, number)
        put(out, native.chunk.configuration_index)
        put_byte(out, 1 if native.chunk.done else 0)
        put_configuration(out, &native.chunk.configuration)
        put(out, native.chunk.data.length)
        put_bytes(out, entry_bytes(<const entry *>&native.chunk.data), native.chunk.data.length)
    # After Python read `messages`, the handles own them.
    if update.cached_messages is None:
        put_messages(out, &native.messages)
    else:
        put_handles(out, update.cached_messages)
    if update.cached_after is None:
        put_messages(out, &native.messages_after)
    else:
        put_handles(out, update.cached_after)
    put(out, native.reads.size())
    for i in range(native.reads.size()):
        put(out, native.reads[i].id)
        put(out, native.reads[i].index)
        put_byte(out, native.reads[i].status)
    put(out, native.proposals.size())
    for i in range(native.proposals.size()):
        put(out, native.proposals[i].id)
        put_byte(out, native.proposals[i].status)
        put(out, native.proposals[i].index)
        put(out, native.proposals[i].term)
        put(out, native.proposals[i].leader)
    if not native.fetches.empty():
        put(out, native.fetches.size())
        for fetch in update.fetches:
            for number in fetch:
                put(out, number)
    return 0


cdef object get_update(Reader *reader):
    cdef Update update = Update.__new__(Update)
    cdef NativeUpdate *native = &update.native
    cdef uint8_t flags = get_byte(reader, 15)
    cdef uint64_t i, count
    cdef Fetch fetch
    cdef ReadResult read
    cdef ProposalResult proposal
    native.has_hard_state = flags & 1
    native.sync = flags >> 1 & 1
    native.has_chunk = flags >> 2 & 1
    native.role = get_byte(reader, LEADER)
    native.ticket = get(reader)
    native.hard_state.term = get(reader)
    native.hard_state.vote = get(reader)
    native.hard_state.commit = get(reader)
    native.first_index = get(reader)
    native.apply_index = get(reader)
    native.deadline_us = get(reader)
    native.term = get(reader)
    native.leader = get(reader)
    native.commit = get(reader)
    get_entries(reader, &native.entries, ~<uint64_t>0)
    get_entries(reader, &native.apply, ~<uint64_t>0)
    if native.has_chunk:
        native.chunk.index = get(reader)
        native.chunk.term = get(reader)
        native.chunk.offset = get(reader)
        native.chunk.size = get(reader)
        native.chunk.digest = get(reader)
        native.chunk.configuration_index = get(reader)
        native.chunk.done = get_byte(reader, 1) == 1
        get_configuration(reader, &native.chunk.configuration)
        count = get_at_most(reader, ENTRY_BYTES_MAX)
        get_slice(reader, count, &native.chunk.data)
    get_messages(reader, &native.messages)
    get_messages(reader, &native.messages_after)
    count = get_at_most(reader, LIST_MAX)
    for i in range(count):
        read.id = get(reader)
        read.index = get(reader)
        read.status = get_byte(reader, STATUSES - 1)
        if reader.bad:
            return None
        native.reads.push_back(read)
    count = get_at_most(reader, LIST_MAX)
    for i in range(count):
        proposal.id = get(reader)
        proposal.status = get_byte(reader, STATUSES - 1)
        proposal.index = get(reader)
        proposal.term = get(reader)
        proposal.leader = get(reader)
        if reader.bad:
            return None
        native.proposals.push_back(proposal)
    count = get_at_most(reader, LIST_MAX) if flags & 8 else 0
    if flags & 8 and count == 0:
        reader.bad = True
    for i in range(count):
        fetch.id = get(reader)
        fetch.peer = get(reader)
        fetch.first_index = get(reader)
        fetch.last_index = get(reader)
        fetch.term = get(reader)
        fetch.max_bytes = get(reader)
        if reader.bad:
            return None
        native.fetches.push_back(fetch)
    return update


# For Python

def encode(value, /):
    """Return the byte form of a :class:`Message`, an event or an :class:`Update`."""
    cdef vector[uint8_t] out
    if isinstance(value, Message):
        message_encode(&(<Message>value).native, &out)
    elif isinstance(value, Event):
        put_event(&out, &(<Event>value).native)
    elif isinstance(value, Update):
        put_update(&out, value)
    else:
        raise TypeError(f"cannot encode {type(value).__name__}: expected a Message, an Event or an Update")
    return PyBytes_FromStringAndSize(<const char *>out.data(), out.size())


def decode(data, /):
    """Return the message, event or update in ``data`` (bytes-like).

    Raises :class:`~quorate.errors.InvalidArgument` if the bytes are truncated, damaged, or of a newer version.

    >>> from quorate.raft import Tick
    >>> decode(encode(Tick(now=5)))
    Tick(now=5)
    """
    cdef Py_buffer view
    cdef buffer *owner
    cdef Reader reader
    cdef NativeMessage message
    cdef uint8_t version, kind
    result = None
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    if view.len > 0x7fffffff:
        PyBuffer_Release(&view)
        raise LimitExceeded(f"cannot decode {view.len} bytes: the limit is 2 GiB")
    owner = buffer_from(view.buf, <uint32_t>view.len)
    PyBuffer_Release(&view)
    if owner == NULL:
        raise MemoryError(f"out of memory to decode {view.len} bytes")
    try:
        reader.owner = owner
        reader.at = <const uint8_t *>owner.bytes
        reader.end = reader.at + owner.length
        reader.bad = False
        version = get_byte(&reader, 255)
        kind = get_byte(&reader, 255)
        if not reader.bad and version > VERSION:
            raise InvalidArgument(f"cannot decode version {version}: this release reads up to version {VERSION}; "
                                  "upgrade it first")
        if version != VERSION:
            reader.bad = True
        elif kind == KIND_MESSAGE:
            get_message(&reader, &message)
            result = message_from(&message)
        elif kind == KIND_EVENT:
            result = get_event(&reader)
        elif kind == KIND_UPDATE:
            result = get_update(&reader)
        else:
            reader.bad = True
        if reader.bad or reader.at != reader.end:
            raise InvalidArgument(f"cannot decode {owner.length} bytes as a message, event or update: they are truncated or "
                                  "damaged")
        return result
    finally:
        buffer_release(owner)
