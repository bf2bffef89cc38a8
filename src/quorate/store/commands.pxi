"""Commands as bytes, with one function for each operation. csrc/command.h has the byte form.

Every command is checked before it is returned, and InvalidArgument says what is wrong. Arguments of many operations:

- ``session``, ``number``, ``mark``: a numbered request of a session, which is applied once. The client has the results of all
  requests up to ``mark``.
- ``fence``: ``(name, token)``; the command is refused unless that permit has a holder with that token.
- ``owned``: the key belongs to the session, and is deleted with it.
- ``ttl_ms``: the time to live of the key, or 0 for none. It needs store version 5, or 6 for an increment.

Names are ``str`` (UTF-8) or ``bytes``, values ``bytes`` or ``str``.
"""

@cython.final
@cython.freelist(8)
cdef class _Draft:
    """The bytes of an unfinished command, which are freed after any exception."""

    cdef sink to

    def __dealloc__(self):
        sink_free(&self.to)


cdef int begin_command(
    sink *out, uint8_t operation, uint32_t flags, uint64_t session, object number, uint64_t mark, object fence, size_t room,
    uint8_t version=1
) except -1:
    cdef uint8_t *head
    cdef uint64_t count = 0
    cdef view name
    if number is not None:
        count = number
        flags |= COMMAND_NUMBERED
        if count == 0 or mark >= count or count - mark > 0xFFFFFFFF:
            raise InvalidArgument(f"invalid number={count} with mark={mark}: the number must be higher than the mark")
    elif mark:
        raise InvalidArgument(f"invalid mark={mark} without a number: pass number= too")
    if fence is not None:
        flags |= COMMAND_FENCED
    head = sink_grow(out, COMMAND_HEAD + room)
    if head == NULL:
        raise MemoryError
    out.length = COMMAND_HEAD
    head[0] = version
    head[1] = operation
    store_le16(head + 2, <uint16_t> flags)
    store_le32(head + 4, <uint32_t> (count - mark))
    store_le64(head + 8, session)
    store_le64(head + 16, count)
    if fence is not None:
        lock, token = fence
        view_of(lock, &name)
        sink_u64(out, token)
        put_short_bytes(out, name)
    return 0


cdef int put_short_bytes(sink *out, view name) except -1:
    if name.length > 0xFFFF:
        raise InvalidArgument(f"name too long: {name.length} bytes; the limit is 65535")
    if sink_u16(out, <uint16_t> name.length) < 0 or sink_put(out, name.bytes, name.length) < 0:
        raise MemoryError
    return 0


cdef int put_long_bytes(sink *out, view value) except -1:
    if sink_u32(out, value.length) < 0 or sink_put(out, value.bytes, value.length) < 0:
        raise MemoryError
    return 0


cdef int name_of(sink *out, object name) except -1:
    cdef view borrowed
    view_of(name, &borrowed)
    return put_short_bytes(out, borrowed)


cdef int value_of(sink *out, object value) except -1:
    cdef view borrowed
    view_of(value, &borrowed)
    return put_long_bytes(out, borrowed)


cdef inline uint32_t key_flags(bint owned, uint64_t ttl_ms) noexcept:
    return (COMMAND_OWNED if owned else 0) | (COMMAND_TTL if ttl_ms else 0)


cdef inline int put_ttl(sink *out, uint64_t ttl_ms) except -1:
    if ttl_ms and sink_u64(out, ttl_ms) < 0:
        raise MemoryError
    return 0


cdef bytes finish_command(sink *out):
    cdef command cmd
    cdef int newer
    cdef const char *error = command_decode(out.bytes, out.length, 255, &cmd, &newer)
    if error != NULL:
        raise InvalidArgument(error.decode())
    return PyBytes_FromStringAndSize(<const char *> out.bytes, out.length)


def validate(data: bytes, *, known_version: int = COMMAND_VERSION) -> str | None:
    """Return None if the bytes are a command that this program may propose, else what is wrong with them.

    >>> from quorate.store import commands
    >>> commands.validate(b"")
    'the command is empty'
    """
    cdef command cmd
    cdef int newer
    cdef view bytes_
    cdef uint8_t known = known_version
    view_of(data, &bytes_)
    cdef const char *error = command_decode(bytes_.bytes, bytes_.length, known, &cmd, &newer)
    return None if error == NULL else error.decode()


def largest_value(bytes data not None) -> int:
    """Return the size of the largest value that a command stores; 0 if it stores none, or is not a command.

    >>> from quorate.store import commands
    >>> commands.largest_value(commands.put("key", b"value"))
    5
    """
    cdef command cmd
    cdef command_part part
    cdef int newer = 0
    cdef uint32_t at = 0
    cdef uint32_t most = 0
    if command_decode(<const char *> data, len(data), COMMAND_VERSION, &cmd, &newer) != NULL or newer:
        return 0
    if cmd.operation != OPERATION_TRANSACTION:
        return cmd.value.length
    while command_part_next(&cmd, &at, &part):
        if part.operation == OPERATION_PUT:
            most = max(most, part.value.length)
    return most


def has_ttl(bytes data not None) -> bool:
    """Return whether a command may write a key with a time to live."""
    return command_has_ttl(<const uint8_t *> PyBytes_AS_STRING(data), len(data))


def put(
    object key, object value, *, uint64_t session=0, object number=None, uint64_t mark=0, bint owned=False,
    object fence=None, uint8_t version=1, uint64_t ttl_ms=0
) -> bytes:
    """Set a key. ``version`` is the cluster version that the command needs.

    >>> from quorate.store import commands
    >>> len(commands.put("key", b"value"))
    38
    """
    cdef sink out = sink(NULL, 0, 0)  # not a _Draft, which would make the most frequent command a tenth slower
    cdef view name
    cdef view content
    view_of(key, &name)
    view_of(value, &content)
    try:
        begin_command(
            &out, OPERATION_PUT, key_flags(owned, ttl_ms), session, number, mark, fence,
            <size_t> name.length + content.length + 6, version
        )
        put_short_bytes(&out, name)
        put_long_bytes(&out, content)
        put_ttl(&out, ttl_ms)
        return finish_command(&out)
    finally:
        sink_free(&out)


def delete(
    object key, *, uint64_t session=0, object number=None, uint64_t mark=0, object fence=None
) -> bytes:
    """Delete a key. The number of the result is 1 if it existed."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_DELETE, 0, session, number, mark, fence, 64)
    name_of(&out.to, key)
    return finish_command(&out.to)


def delete_range(
    object start, object end=b"", *, uint32_t limit=0, uint64_t session=0, object number=None, uint64_t mark=0,
    object fence=None
) -> bytes:
    """Delete the keys with start <= key < end, up to ``limit`` and the limit of the store.

    The number of the result is how many were deleted. The flag MORE says that others are left.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_DELETE_RANGE, 0, session, number, mark, fence, 64)
    sink_u32(&out.to, limit)
    name_of(&out.to, start)
    name_of(&out.to, end)
    return finish_command(&out.to)


def compare_and_set(
    object key, object value, uint64_t mod_revision, *, uint64_t session=0, object number=None, uint64_t mark=0,
    bint owned=False, object fence=None, uint64_t ttl_ms=0
) -> bytes:
    """Set a key if it has this ``mod_revision``; 0 means that it must not exist."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_COMPARE_AND_SET, key_flags(owned, ttl_ms), session, number, mark, fence, 64)
    sink_u64(&out.to, mod_revision)
    name_of(&out.to, key)
    value_of(&out.to, value)
    put_ttl(&out.to, ttl_ms)
    return finish_command(&out.to)


def increment(
    object key, int64_t by=1, *, uint64_t session=0, object number=None, uint64_t mark=0, bint owned=False,
    object fence=None, uint64_t ttl_ms=0
) -> bytes:
    """Add to a key whose value is a decimal integer of 64 bits. A key that does not exist counts as 0.

    With ``ttl_ms``, a new key gets that time to live. An existing key keeps its deadline; before store version 7 only with
    ``ttl_ms``.
    """
    cdef uint32_t flags = key_flags(owned, ttl_ms) | (COMMAND_KEPT_TTL if ttl_ms else 0)
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_INCREMENT, flags, session, number, mark, fence, 64)
    sink_u64(&out.to, <uint64_t> by)
    name_of(&out.to, key)
    put_ttl(&out.to, ttl_ms)
    return finish_command(&out.to)


def expire_keys(list cohorts not None) -> bytes:
    """Delete the keys whose time to live began with one of these ``(revision, ttl_ms)``. Only a leader proposes this."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_EXPIRE_KEYS, 0, 0, None, 0, None, 64)
    sink_u16(&out.to, <uint16_t> len(cohorts))
    for revision, ttl_ms in cohorts:
        sink_u64(&out.to, revision)
        sink_u64(&out.to, ttl_ms)
    return finish_command(&out.to)


def take(object key, uint64_t burst, uint64_t refill, uint64_t period_us, list parts not None, *, uint64_t session=0) -> bytes:
    """Take tokens from buckets of the limiter at ``key``, which gain ``refill`` millionths of a token in each period.

    :func:`from_bucket` returns the parts. The leader adds the time.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    cdef view part
    begin_command(&out.to, OPERATION_TAKE, 0, session, None, 0, None, 256)
    memset(sink_grow(&out.to, STAMP_BYTES), 0, STAMP_BYTES)
    sink_u64(&out.to, burst)
    sink_u64(&out.to, refill)
    sink_u64(&out.to, period_us)
    name_of(&out.to, key)
    sink_u16(&out.to, <uint16_t> min(len(parts), 0xFFFF))
    for encoded_part in parts:
        view_of(encoded_part, &part)
        if sink_put(&out.to, part.bytes, part.length) < 0:
            raise MemoryError
    return finish_command(&out.to)


def from_bucket(
    object key, list costs not None, uint64_t holder=0, uint64_t sequence=0, uint64_t kept=0, uint64_t spent=0,
    uint64_t spent_ago_us=0, uint64_t wanted=0, uint32_t hold_ms=0, bint resets=False
) -> bytes:
    """Return a part for :func:`take`. `buckets.pxi` explains the arguments."""
    cdef _Draft out = _Draft.__new__(_Draft)
    cdef uint64_t number
    for number in (holder, sequence, kept, spent, spent_ago_us, wanted):
        sink_u64(&out.to, number)
    sink_u32(&out.to, hold_ms)
    sink_u8(&out.to, resets)
    name_of(&out.to, key)
    sink_u16(&out.to, <uint16_t> min(len(costs), 0xFFFF))
    for number in costs:
        sink_u64(&out.to, number)
    return part_bytes(&out.to)


# ---- transactions: the functions below return their parts as bytes -----------------------------------------------------

_TARGETS = {"value": 0, "mod_revision": 1, "create_revision": 2, "version": 3, "session": 4, "number": 5, "digits": 6}
_RELATIONS = {"==": 0, "!=": 1, "<": 2, ">": 3, "<=": 4, ">=": 5}


cdef bytes part_bytes(sink *out):
    return PyBytes_FromStringAndSize(<const char *> out.bytes, out.length)


cdef int part_begin(sink *out, uint8_t operation, uint8_t flags) except -1:
    sink_u8(out, operation)
    return sink_u8(out, flags)


def compare(object key, str target not None, str relation not None, object operand) -> bytes:
    """Return a condition: ``compare("k", "mod_revision", "==", 7)``.

    Targets: value, mod_revision, create_revision, version, session. Relations: == != < >. For a key that does not exist, all
    numbers are 0, and no value is equal.

    Store version 7 adds <= and >=, and two targets that compare the value with a signed integer. With ``number``, a value that is
    not a decimal integer refuses the transaction. With ``digits``, it is compared as bytes, and a missing key has no value.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    if target not in _TARGETS or relation not in _RELATIONS:
        raise InvalidArgument(f"invalid comparison of {target!r} by {relation!r}: expected {', '.join(_TARGETS)} by one "
                              f"of {' '.join(_RELATIONS)}")
    part_begin(&out.to, _TARGETS[target], _RELATIONS[relation])
    name_of(&out.to, key)
    if target == "value":
        value_of(&out.to, operand)
    elif target in ("number", "digits"):
        sink_u64(&out.to, <uint64_t> <int64_t> operand)
    else:
        sink_u64(&out.to, operand)
    return part_bytes(&out.to)


def do_put(object key, object value, *, bint owned=False, uint64_t ttl_ms=0) -> bytes:
    """Return a put for a transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_PUT, owned | (PART_TTL if ttl_ms else 0))
    name_of(&out.to, key)
    value_of(&out.to, value)
    put_ttl(&out.to, ttl_ms)
    return part_bytes(&out.to)


def do_delete(object key) -> bytes:
    """Return a delete for a transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_DELETE, 0)
    name_of(&out.to, key)
    return part_bytes(&out.to)


def do_delete_range(object start, object end=b"", uint32_t limit=0) -> bytes:
    """Return a delete of a range for a transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_DELETE_RANGE, 0)
    sink_u32(&out.to, limit)
    name_of(&out.to, start)
    name_of(&out.to, end)
    return part_bytes(&out.to)


def do_increment(object key, int64_t by=1, *, bint owned=False, uint64_t ttl_ms=0) -> bytes:
    """Return an increment for a transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_INCREMENT, owned | (PART_TTL if ttl_ms else 0))
    sink_u64(&out.to, <uint64_t> by)
    name_of(&out.to, key)
    put_ttl(&out.to, ttl_ms)
    return part_bytes(&out.to)


def do_get(object key) -> bytes:
    """Return a read for a transaction. It sees the writes of earlier operations in the same transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_GET, 0)
    name_of(&out.to, key)
    return part_bytes(&out.to)


def do_range(object start, object end=b"", uint32_t limit=0) -> bytes:
    """Return a read of a range for a transaction."""
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_RANGE, 0)
    sink_u32(&out.to, limit)
    name_of(&out.to, start)
    name_of(&out.to, end)
    return part_bytes(&out.to)


def do_move(list routes not None, uint32_t limit, object stamp=b"") -> bytes:
    """Return a move of the first ``limit`` keys for the end of a transaction. It needs store version 7.

    A route is ``(source, target, marker)``. `moves.pxi` explains them.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    part_begin(&out.to, OPERATION_MOVE, 0)
    sink_u32(&out.to, limit)
    value_of(&out.to, stamp)
    sink_u16(&out.to, <uint16_t> min(len(routes), 0xFFFF))
    for source, target, marker in routes:
        name_of(&out.to, source)
        name_of(&out.to, target)
        name_of(&out.to, marker)
    return part_bytes(&out.to)


def transaction(
    list compares not None, list then not None, list otherwise=[],  # no-cython-lint: the default is only read
    *, uint64_t session=0, object number=None, uint64_t mark=0, object fence=None, bint reserve=False
) -> bytes:
    """Execute ``then`` if all ``compares`` hold, else ``otherwise``.

    The whole branch gets one revision, or is refused. It must not write a key twice. With ``reserve`` it may use the reserve
    of a full store, which needs store version 4.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    cdef view bytes_
    cdef Py_ssize_t position
    if max(len(compares), len(then), len(otherwise)) > 0xFFFF:
        raise InvalidArgument(f"transaction too large: {len(compares)} comparisons, {len(then)} and {len(otherwise)} "
                              "operations; the limit is 256 each")
    begin_command(&out.to, OPERATION_TRANSACTION, COMMAND_RESERVE if reserve else 0, session, number, mark, fence, 256)
    sink_u16(&out.to, <uint16_t> len(compares))
    sink_u16(&out.to, <uint16_t> len(then))
    sink_u16(&out.to, <uint16_t> len(otherwise))
    for position, part in enumerate((*compares, *then, *otherwise)):
        view_of(part, &bytes_)
        if position < len(compares) and bytes_.length > 1 and compare_needs_numbers(bytes_.bytes[0], bytes_.bytes[1]):
            out.to.bytes[2] |= COMMAND_NUMBERS
        if position >= len(compares) and bytes_.length and bytes_.bytes[0] == OPERATION_MOVE:
            out.to.bytes[2] |= COMMAND_NUMBERS
        if position >= len(compares) and bytes_.length > 1 and bytes_.bytes[1] == PART_TTL:
            out.to.bytes[2] |= COMMAND_TTL | (COMMAND_KEPT_TTL if bytes_.bytes[0] == OPERATION_INCREMENT else 0)
        if sink_put(&out.to, bytes_.bytes, bytes_.length) < 0:
            raise MemoryError
    return finish_command(&out.to)


# ---- sessions and permits ---------------------------------------------------------------------------------------------


def session_open(bytes nonce not None, uint32_t ttl_ms, *, object label=b"", uint64_t now_ms=0) -> bytes:
    """Open a session, or find the one that this nonce of 16 bytes has opened. The number of the result is its id."""
    cdef _Draft out = _Draft.__new__(_Draft)
    if len(nonce) != NONCE_BYTES:
        raise InvalidArgument(f"invalid nonce of {len(nonce)} bytes: expected {NONCE_BYTES}")
    begin_command(&out.to, OPERATION_SESSION_OPEN, 0, 0, None, 0, None, 64)
    sink_u64(&out.to, now_ms)
    sink_u32(&out.to, ttl_ms)
    sink_put(&out.to, <const char *> nonce, NONCE_BYTES)
    name_of(&out.to, label)
    return finish_command(&out.to)


def session_end(uint64_t session, uint8_t reason) -> bytes:
    """End a session, and release and delete everything that belongs to it."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_SESSION_END, 0, 0, None, 0, None, 64)
    sink_u64(&out.to, session)
    sink_u8(&out.to, reason)
    return finish_command(&out.to)


def acquire(
    object name, *, uint64_t session, uint64_t acquisition, uint8_t kind=PERMIT_MUTEX, uint32_t capacity=1,
    uint32_t units=1, bint wait=True, object value=b"", uint64_t now_ms=0, object number=None, uint64_t mark=0
) -> bytes:
    """Acquire ``units`` of a permit, or wait for them in its queue.

    ``acquisition`` is a number that the client chooses, and that identifies this acquisition in the session.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_ACQUIRE, 0 if wait else COMMAND_TRY, session, number, mark, None, 64)
    sink_u64(&out.to, now_ms)
    sink_u64(&out.to, acquisition)
    sink_u32(&out.to, capacity)
    sink_u32(&out.to, units)
    sink_u8(&out.to, kind)
    name_of(&out.to, name)
    value_of(&out.to, value)
    return finish_command(&out.to)


cdef bytes by_acquisition(uint8_t operation, uint64_t session, uint64_t acquisition, object number, uint64_t mark):
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, operation, 0, session, number, mark, None, 64)
    sink_u64(&out.to, acquisition)
    return finish_command(&out.to)


def release(*, uint64_t session, uint64_t acquisition, object number=None, uint64_t mark=0) -> bytes:
    """Release an acquisition that is held."""
    return by_acquisition(OPERATION_RELEASE, session, acquisition, number, mark)


def cancel(*, uint64_t session, uint64_t acquisition, object number=None, uint64_t mark=0) -> bytes:
    """Release an acquisition, or stop waiting for it."""
    return by_acquisition(OPERATION_CANCEL, session, acquisition, number, mark)


def holder_value(
    object value, *, uint64_t session, uint64_t acquisition, object number=None, uint64_t mark=0
) -> bytes:
    """Change the value that a holder publishes."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_HOLDER_VALUE, 0, session, number, mark, None, 64)
    sink_u64(&out.to, acquisition)
    value_of(&out.to, value)
    return finish_command(&out.to)


def force_release(
    object name, object reason, *, uint64_t token=0, uint64_t now_ms=0, uint64_t session=0, object number=None,
    uint64_t mark=0
) -> bytes:
    """Release the holder with ``token`` by force, or all holders with 0, and record the reason."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_FORCE_RELEASE, 0, session, number, mark, None, 64)
    sink_u64(&out.to, now_ms)
    sink_u64(&out.to, token)
    name_of(&out.to, name)
    name_of(&out.to, reason)
    return finish_command(&out.to)


# ---- the cluster ------------------------------------------------------------------------------------------------------


def set_limits(dict limits not None, *, uint64_t session=0, object number=None, uint64_t mark=0) -> bytes:
    """Set limits of the store, all or none: ``{Limit.SESSIONS: 100}``."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_SET_LIMITS, 0, session, number, mark, None, 64)
    sink_u16(&out.to, <uint16_t> len(limits))
    for limit in sorted(limits):
        sink_u16(&out.to, limit)
        sink_u64(&out.to, limits[limit])
    return finish_command(&out.to)


def limit_range(uint32_t limit) -> tuple[int, int, int]:
    """Return the default of a limit, and its lowest and highest value.

    >>> from quorate.store.views import Limit
    >>> limit_range(Limit.SESSION_KEYS)
    (10000, 1, 100000)
    """
    if not 0 < limit < LIMITS_END:
        raise InvalidArgument(f"unknown limit {limit}: limits are numbered from 1 to {LIMITS_END - 1}")
    return limit_default(limit), limit_least(limit), limit_most(limit)


def set_version(uint8_t version, *, bytes origin=b"") -> bytes:
    """Raise the cluster version, so that commands of that version can be proposed.

    ``origin``: 16 random bytes, which distinguish this cluster from others with the same names of members. The first one stays.
    """
    cdef _Draft out = _Draft.__new__(_Draft)
    if origin and (len(origin) != NONCE_BYTES or version < 2):
        raise InvalidArgument(f"invalid origin of {len(origin)} bytes for version {version}: expected {NONCE_BYTES} bytes, "
                              "and version 2 or later")
    begin_command(&out.to, OPERATION_SET_VERSION, 0, 0, None, 0, None, 32)
    sink_u8(&out.to, version)
    sink_put(&out.to, <const char *> origin, len(origin))
    return finish_command(&out.to)


def found(bytes origin not None, uint64_t clock) -> bytes:
    """Give a cluster without an origin this one, and move its revision up to the clock. Only a leader proposes this."""
    return bytes([STORE_VERSION_FOUNDING]) + set_version(STORE_VERSION_FOUNDING, origin=origin)[1:] + clock.to_bytes(8, "little")


def compact_history(uint64_t revision) -> bytes:
    """Compact the history: on all nodes, watches can no longer resume from before this revision."""
    cdef _Draft out = _Draft.__new__(_Draft)
    begin_command(&out.to, OPERATION_COMPACT_HISTORY, 0, 0, None, 0, None, 16)
    sink_u64(&out.to, revision)
    return finish_command(&out.to)
