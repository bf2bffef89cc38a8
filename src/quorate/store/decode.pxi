"""Decoding the answers that ``read.pxi`` encodes, into the same objects that a reader of this process returns.

The bytes come from another machine, so every length is checked, and invalid bytes raise InvalidArgument. ``skip`` is the length
of a namespace, which is removed from the beginning of each key.
"""

cdef enum:
    SESSION_FIXED = 45  # bytes of a row of SESSIONS before the label
    EVENT_FIXED = 34

cdef dict KINDS = {int(kind): kind for kind in EventKind}


cdef struct Cursor:
    const uint8_t *at
    size_t left


cdef int begin_answer(Cursor *cursor, bytes data) except -1:
    cursor.at = <const uint8_t *> PyBytes_AS_STRING(data)
    cursor.left = <size_t> PyBytes_GET_SIZE(data)
    return 0


cdef const uint8_t *read_bytes(Cursor *cursor, size_t length) except NULL:
    cdef const uint8_t *start = cursor.at
    if length > cursor.left:
        raise InvalidArgument(f"invalid answer: a field has {length} bytes, and only {cursor.left} follow")
    cursor.at += length
    cursor.left -= length
    return start


cdef int finish_answer(Cursor *cursor) except -1:
    if cursor.left:
        raise InvalidArgument(f"invalid answer: {cursor.left} bytes follow its end")
    return 0


cdef inline uint64_t u64(Cursor *cursor) except? 1:
    return load_le64(read_bytes(cursor, 8))


cdef inline uint32_t u32(Cursor *cursor) except? 1:
    return load_le32(read_bytes(cursor, 4))


cdef inline uint16_t u16(Cursor *cursor) except? 1:
    return load_le16(read_bytes(cursor, 2))


cdef inline uint8_t u8(Cursor *cursor) except? 1:
    return read_bytes(cursor, 1)[0]


cdef bytes read_short_bytes(Cursor *cursor, size_t skip):
    cdef size_t length = u16(cursor)
    cdef const uint8_t *at
    if length < skip:
        raise InvalidArgument("invalid answer: a key is outside of the namespace")
    at = read_bytes(cursor, length)
    return PyBytes_FromStringAndSize(<const char *> at + skip, <Py_ssize_t> (length - skip))


cdef item *decode_row(Cursor *cursor) except NULL:
    """Decode a row that ``put_row`` has encoded."""
    cdef uint16_t key_length = u16(cursor)
    cdef const uint8_t *key = read_bytes(cursor, key_length)
    cdef uint32_t value_length = u32(cursor)
    cdef const uint8_t *value = read_bytes(cursor, value_length)
    cdef const uint8_t *numbers = read_bytes(cursor, 32)
    cdef item *row = item_new(key, key_length, value_length)
    if row == NULL:
        raise MemoryError
    memcpy(item_value_to_fill(row), value, value_length)
    row.create_revision = load_le64(numbers)
    row.mod_revision = load_le64(numbers + 8)
    row.version = load_le64(numbers + 16)
    row.session = load_le64(numbers + 24)
    return row


cdef KeyValue decode_key_value(Cursor *cursor, size_t skip):
    cdef item *row = decode_row(cursor)
    if row.key_length < skip:
        item_release(row)
        raise InvalidArgument("invalid answer: a key is outside of the namespace")
    return key_value(row, <Py_ssize_t> skip)


cdef item *decode_table_row(Cursor *cursor, uint64_t key, size_t least) except NULL:
    """Decode the value of a row of an internal table. Its key is the number ``key``."""
    cdef uint8_t name[8]
    cdef uint32_t length = u32(cursor)
    cdef const uint8_t *value = read_bytes(cursor, length)
    cdef item *row
    if length < least:
        raise InvalidArgument(f"invalid answer: a row has {length} bytes, and at least {least} are expected")
    store_be64(name, key)
    row = item_new(name, 8, length)
    if row == NULL:
        raise MemoryError
    memcpy(item_value_to_fill(row), value, length)
    return row


def decode_key(bytes data not None, size_t skip=0) -> tuple[int, KeyValue | None]:
    """Return (revision, the key or None).

    >>> decode_key((7).to_bytes(8, "little") + bytes(1))
    (7, None)
    """
    cdef Cursor cursor
    cdef uint64_t revision
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    key = decode_key_value(&cursor, skip) if u8(&cursor) else None
    finish_answer(&cursor)
    return revision, key


def decode_keys(bytes data not None, size_t skip=0) -> tuple[int, list[KeyValue | None]]:
    """Return (revision, the key or None for each key that was asked for)."""
    cdef Cursor cursor
    cdef uint64_t revision = 0
    cdef list rows = []
    begin_answer(&cursor, data)
    while cursor.left:
        revision = u64(&cursor)
        rows.append(decode_key_value(&cursor, skip) if u8(&cursor) else None)
    return revision, rows


cdef list decode_rows(Cursor *cursor, bint keys_only, size_t skip):
    cdef list rows = []
    cdef uint32_t i
    for i in range(u32(cursor)):  # a false count fails at the first missing row
        rows.append(read_short_bytes(cursor, skip) if keys_only else decode_key_value(cursor, skip))
    return rows


def decode_range(bytes data not None, bint keys_only=False, size_t skip=0) -> tuple[int, bool, list[KeyValue] | list[bytes]]:
    """Return (revision, whether more keys follow, keys in order)."""
    cdef Cursor cursor
    cdef uint64_t revision
    cdef bint cut
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    cut = u8(&cursor) != 0
    rows = decode_rows(&cursor, keys_only, skip)
    finish_answer(&cursor)
    return revision, cut, rows


def decode_count(bytes data not None) -> tuple[int, int]:
    """Return (revision, number of keys)."""
    cdef Cursor cursor
    cdef uint64_t revision
    cdef uint64_t count
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    count = u64(&cursor)
    finish_answer(&cursor)
    return revision, count


def decode_session(bytes data not None) -> tuple[int, SessionView | None]:
    """Return (revision, the session or None)."""
    cdef Cursor cursor
    cdef uint64_t revision
    cdef item *row
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    if not u8(&cursor):
        finish_answer(&cursor)
        return revision, None
    row = decode_table_row(&cursor, u64(&cursor), SESSION_FIXED)
    try:
        if row.value_length != SESSION_FIXED + <uint32_t> item_value(row)[SESSION_FIXED - 1]:
            raise InvalidArgument("invalid answer: the label of a session has a wrong length")
        finish_answer(&cursor)
        return revision, session_view(row)
    finally:
        item_release(row)


def decode_acquisition(
    bytes data not None, uint64_t session, uint64_t acquisition
) -> tuple[int, Acquisition | None]:
    """Return (revision, state of the acquisition, or None if it is over)."""
    cdef Cursor cursor
    cdef uint64_t revision
    cdef uint8_t state
    cdef item *row
    cdef const uint8_t *at
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    state = u8(&cursor)
    if state == 0:
        finish_answer(&cursor)
        return revision, None
    if state not in (HELD, WAITING, TAKEN_AWAY):
        raise InvalidArgument(f"invalid answer: unknown state {state} of an acquisition")
    name = read_short_bytes(&cursor, 0) if state != TAKEN_AWAY else b""
    row = decode_table_row(&cursor, 0, REVOKED_FIXED if state == TAKEN_AWAY else QUEUE_FIXED)
    try:
        finish_answer(&cursor)
        if state != TAKEN_AWAY:
            return revision, acquisition_of(row, name)
        at = item_value(row)
        if row.value_length < REVOKED_FIXED + <uint32_t> at[16]:
            raise InvalidArgument("invalid answer: a revoked acquisition is truncated")
        reason = PyBytes_FromStringAndSize(<const char *> at + REVOKED_FIXED, at[16])
        name = PyBytes_FromStringAndSize(
            <const char *> at + REVOKED_FIXED + at[16], row.value_length - REVOKED_FIXED - at[16]
        )
        return revision, Acquisition(
            state="revoked", name=name, session=session, acquisition=acquisition, token=load_le64(at),
            queued_at=load_le64(at + 8), reason=reason,
        )
    finally:
        item_release(row)


def decode_permit(bytes data not None, bytes name not None) -> tuple[int, PermitView | None]:
    """Return (revision, the permit with its holders and waiters, or None if the name is not defined)."""
    cdef Cursor cursor
    cdef uint64_t revision
    cdef item *row
    cdef uint32_t i
    cdef Permit permit
    cdef list queue = []
    begin_answer(&cursor, data)
    revision = u64(&cursor)
    if not u8(&cursor):
        finish_answer(&cursor)
        return revision, None
    row = decode_table_row(&cursor, 0, PERMIT_FIXED)
    try:
        if row.value_length < PERMIT_FIXED + <uint32_t> item_value(row)[PERMIT_FIXED - 1]:
            raise InvalidArgument("invalid answer: a permit is truncated")
        permit_load(row, &permit)
    finally:
        item_release(row)
    for i in range(u32(&cursor)):
        row = decode_table_row(&cursor, 0, QUEUE_FIXED)
        try:
            queue.append(acquisition_of(row, name))
        finally:
            item_release(row)
    finish_answer(&cursor)
    try:
        kind = PermitKind(permit.kind)
    except ValueError:
        raise InvalidArgument(f"invalid answer: unknown kind {permit.kind} of a permit") from None
    return revision, PermitView(
        name=name, kind=kind, capacity=permit.capacity, held=permit.held, holders=permit.holders, waiters=permit.waiters,
        token=permit.token, queue=tuple(queue), forced_at=permit.forced_at, forced_token=permit.forced_token,
        forced_ms=permit.forced_ms,
        reason=PyBytes_FromStringAndSize(<const char *> permit.reason, permit.reason_length),
    )


cdef tuple decode_move(Cursor *cursor, size_t skip):
    cdef bint has_more = u8(cursor)
    cdef uint8_t limit = u8(cursor)
    cdef uint32_t length
    cdef list moved = []
    for _ in range(u32(cursor)):
        key = read_short_bytes(cursor, skip)
        length = u32(cursor)
        moved.append((key, PyBytes_FromStringAndSize(<const char *> read_bytes(cursor, length), length)))
    return moved, has_more, limit


def decode_parts(bytes data not None, size_t skip=0) -> list[tuple[int, object]]:
    """Return (operation, result) for each operation of a transaction.

    The result of a put is None, of a delete whether the key existed, of an increment the sum, of a delete of a range (number
    of keys, whether more follow), of a get the key or None (False: the key did not fit into the answer), and of a range (keys,
    whether more follow). That of a move is (each new key with its old value, whether more follow, the limit that stopped it or 0).
    """
    cdef Cursor cursor
    cdef uint8_t operation
    cdef uint8_t flag
    cdef list parts = []
    begin_answer(&cursor, data)
    while cursor.left:
        operation = u8(&cursor)
        if operation == OPERATION_PUT:
            part = None
        elif operation == OPERATION_DELETE:
            part = u8(&cursor) != 0
        elif operation == OPERATION_INCREMENT:
            part = int.from_bytes(read_bytes(&cursor, 8)[:8], "little", signed=True)
        elif operation == OPERATION_DELETE_RANGE:
            flag = u8(&cursor)
            part = (u64(&cursor), flag != 0)
        elif operation == OPERATION_GET:
            flag = u8(&cursor)
            part = decode_key_value(&cursor, skip) if flag == 1 else None if flag == 0 else False
        elif operation == OPERATION_RANGE:
            flag = u8(&cursor)
            part = (decode_rows(&cursor, False, skip), flag != 0)
        elif operation == OPERATION_MOVE:
            part = decode_move(&cursor, skip)
        else:
            raise InvalidArgument(f"invalid answer: unknown operation {operation} in a transaction")
        parts.append((operation, part))
    return parts


def decode_events(bytes data not None, size_t skip=0) -> tuple[bool, int, int, list[WatchEvent]]:
    """Return (whether the requested history is compacted, the revision to resume after, the first available revision, events in
    order). Events of an unknown kind are left out."""
    cdef Cursor cursor
    cdef bint compacted
    cdef uint64_t complete
    cdef uint64_t first
    cdef uint32_t i
    cdef const uint8_t *head
    cdef item *row
    cdef list events = []
    begin_answer(&cursor, data)
    compacted = u8(&cursor) != 0
    complete = u64(&cursor)
    first = u64(&cursor)
    for i in range(u32(&cursor)):
        head = read_bytes(&cursor, EVENT_FIXED)
        row = decode_row(&cursor)
        try:
            if row.key_length < skip:
                raise InvalidArgument("invalid answer: the key of an event is outside of the namespace")
            kind = KINDS.get(head[32])
            if kind is None:
                # A newer cluster sent it. The event before it is now the last of this revision.
                if head[33] and events and events[len(events) - 1].revision == load_le64(head):
                    events.append(replace(events.pop(), last_of_revision=True))
                continue
            events.append(event := WatchEvent.__new__(WatchEvent))
            event.revision = load_le64(head)  # __init__ would run in the interpreter
            event.kind = kind
            event.name = PyBytes_FromStringAndSize(<const char *> item_key(row) + skip, row.key_length - <Py_ssize_t> skip)
            event.value = PyBytes_FromStringAndSize(<const char *> item_value(row), row.value_length)
            event.version = row.version
            event.session = load_le64(head + 8)
            event.acquisition = load_le64(head + 16)
            event.token = load_le64(head + 24)
            event.last_of_revision = head[33] != 0
        finally:
            item_release(row)
    finish_answer(&cursor)
    return compacted, complete, first, events
