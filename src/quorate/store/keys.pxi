"""Keys and values: put, delete, ranges, compare-and-set, increment, transactions.

Every operation is checked before it changes anything, so it is executed as a whole or refused. A branch of a transaction writes
no key twice (csrc/command.h), so all of its operations can be checked with the state before it. For moves, see moves.pxi.

The revisions and the owner of a key are fields of its row: `create_revision`, `mod_revision`, `version`, `session`.
"""

cdef enum:
    OWNED_KEY_MAX = 8 + 4096
    NUMBER_BYTES = 20  # a sign and 19 digits
    # The reserve of a full store: a part of the limit, and at least so much. Changing these needs a new store version.
    RESERVE_DIVISOR = 16
    RESERVE_KEYS_MIN = 200000
    RESERVE_BYTES_MIN = 16777216


# What the operations of one command add, because together they must stay within the limits.
cdef struct Growth:
    uint64_t keys
    uint64_t bytes
    uint64_t owned
    uint64_t client  # bytes that count for the client
    bint reserve     # the command may use the reserve


cdef inline uint64_t size_limit(const StoreState *store, uint32_t limit, const Growth *growth) noexcept nogil:
    """Return LIMIT_KEYS, LIMIT_STORE_BYTES or LIMIT_CLIENT_BYTES for a command."""
    cdef uint64_t value = store.limits[limit]
    cdef uint64_t least = RESERVE_KEYS_MIN if limit == LIMIT_KEYS else RESERVE_BYTES_MIN
    return value + max(value // <uint64_t> RESERVE_DIVISOR, least) if growth.reserve else value


cdef inline uint32_t owned_key(uint8_t *out, uint64_t session, const uint8_t *key, uint32_t length) noexcept nogil:
    store_be64(out, session)
    memcpy(out + 8, key, length)
    return length + 8


cdef uint32_t check_client(StoreState *store, const tree_place *at, uint64_t cost, Growth *growth) noexcept nogil:
    """Return the limit of the client that a put would exceed, or 0. A key of another client counts as a new one."""
    cdef uint64_t before = 0
    if at.found != NULL and at.found.client == store.client.number:
        before = key_cost(at.found)
    if cost <= before:
        return 0
    growth.client += cost - before
    return LIMIT_CLIENT_BYTES if store.client.bytes + growth.client > size_limit(store, LIMIT_CLIENT_BYTES, growth) else 0


cdef inline uint32_t check_put(
    StoreState *store, const tree_place *at, uint32_t key_length, uint64_t value_length, uint64_t owner, Lifetime lifetime,
    Growth *growth
) noexcept nogil:
    """Return the limit that a put would exceed, or 0. A smaller value is accepted even if the store is too large."""
    cdef uint64_t cost = ROW_COST + key_length + value_length
    cdef uint64_t before = 0
    cdef Session *session
    if lifetime.ttl_ms:
        cost += lifetime_bytes(lifetime) + expiring_cost(key_length)
    if key_length > store.limits[<int> LIMIT_KEY_BYTES]:
        return LIMIT_KEY_BYTES
    if value_length > store.limits[<int> LIMIT_VALUE_BYTES]:
        return LIMIT_VALUE_BYTES
    if at.found == NULL:
        growth.keys += 1
        if forest_count(store.trees, KEYS) + growth.keys > size_limit(store, LIMIT_KEYS, growth):
            return LIMIT_KEYS
    else:
        before = key_cost(at.found)
    if cost > before:
        growth.bytes += cost - before
        if forest_bytes(store.trees) + growth.bytes > size_limit(store, LIMIT_STORE_BYTES, growth):
            return LIMIT_STORE_BYTES
    if owner and (at.found == NULL or at.found.session != owner):
        growth.owned += 1
        session = session_of(store, owner)
        if session == NULL or session.keys + growth.owned > store.limits[<int> LIMIT_SESSION_KEYS]:
            return LIMIT_SESSION_KEYS
    return check_client(store, at, cost, growth) if store.client != NULL else 0


cdef int remove_from_owner(StoreState *store, const item *row) except -1 nogil:
    cdef uint8_t key[OWNED_KEY_MAX]
    cdef Session *session = session_of(store, row.session)
    row_remove(store, OWNED, key, owned_key(key, row.session, item_key(row), row.key_length))
    if session != NULL:
        session.keys -= 1
    return 0


cdef int add_to_owner(StoreState *store, uint64_t owner, const uint8_t *name, uint32_t length) except -1 nogil:
    cdef uint8_t key[OWNED_KEY_MAX]
    row_put(store, OWNED, key, owned_key(key, owner, name, length), NULL, 0)
    session_of(store, owner).keys += 1
    return 0


cdef int apply_put(
    StoreState *store, tree_place *at, view key, const uint8_t *value, uint32_t length, uint64_t owner, Lifetime lifetime
) except -1 nogil:
    cdef uint64_t index = store.writing
    cdef uint64_t former = 0
    cdef bint stays_in_cohort = lifetime.since != 0 and at.found != NULL and item_has_ttl(at.found)
    cdef item *row = forest_item(store.trees, key.bytes, <uint16_t> key.length, length + lifetime_bytes(lifetime))
    if row == NULL:
        no_memory()
    if length:
        memcpy(item_value_to_fill(row), value, length)
    row.mod_revision = index
    row.session = owner
    if lifetime.ttl_ms:
        item_set_ttl(row, lifetime.ttl_ms, lifetime.since)
        if not stays_in_cohort:
            join_cohort(store, row)
    client_charge(store, row)
    if at.found != NULL:
        client_credit(store, at.found)
        row.create_revision = at.found.create_revision
        row.version = at.found.version + 1
        former = at.found.session
        if former and former != owner:
            remove_from_owner(store, at.found)
        if item_has_ttl(at.found) and not stays_in_cohort:
            leave_cohort(store, at.found)
    else:
        row.create_revision = index
        row.version = 1
    if forest_set(store.trees, at, row) < 0:
        no_memory()
    if owner and owner != former:
        add_to_owner(store, owner, key.bytes, key.length)
    return event_add(store, EVENT_PUT, row, owner, 0, 0)


cdef int delete_row(StoreState *store, tree_place *at, uint32_t kind) except -1 nogil:
    """Delete the row at a place, and add an event."""
    cdef item *row = item_retain(at.found)
    if row.session and kind != EVENT_EXPIRE:
        remove_from_owner(store, row)
    if item_has_ttl(row):
        leave_cohort(store, row)
    client_credit(store, row)
    if forest_remove(store.trees, at) < 0:
        no_memory()
    event_add(store, kind, row, row.session, 0, 0)
    item_release(row)
    return 0


cdef int delete_rows(StoreState *store, view start, view end, uint64_t most, uint64_t *removed, uint32_t *more) except -1 nogil:
    """Delete the first keys of a range, at most `most`."""
    cdef tree_cursor cursor
    cdef tree_place at
    cdef uint64_t count = 0
    cdef uint64_t size = 64
    cdef uint64_t i
    cdef const item *row
    cdef item **rows = <item **> malloc(size * sizeof(item *))
    cdef item **grown
    if rows == NULL:
        no_memory()
    more[0] = 0
    tree_seek(&cursor, forest_root(store.trees, KEYS), start.bytes, start.length)
    while True:
        row = tree_at(&cursor)
        if row == NULL or (
            end.length and tree_compare(item_key(row), row.key_length, end.bytes, end.length) >= 0
        ):
            break
        if count == most:
            more[0] = 1
            break
        if count == size:
            size *= 2
            grown = <item **> malloc(size * sizeof(item *))
            if grown == NULL:
                no_memory()
            memcpy(grown, rows, count * sizeof(item *))
            free(rows)
            rows = grown
        rows[count] = item_retain(row)
        count += 1
        tree_next(&cursor)
    for i in range(count):
        if i == 0:
            forest_seek(store.trees, KEYS, item_key(rows[i]), rows[i].key_length, &at)
        else:
            forest_seek_next(store.trees, rows[i], &at)
        delete_row(store, &at, EVENT_DELETE)
        item_release(rows[i])
    free(rows)
    removed[0] = count
    return 0


# ---- numbers, as decimal text that people can read and write ------------------------------------------------


cdef bint parse_number(const item *row, int64_t *out) noexcept nogil:
    cdef const uint8_t *text = item_value(row)
    cdef uint32_t length = row.value_length
    cdef uint32_t i = 0
    cdef uint64_t value = 0
    cdef uint64_t most = <uint64_t> 0x7FFFFFFFFFFFFFFF
    cdef bint negative = length > 0 and text[0] == c"-"
    if negative:
        i = 1
        most += 1
    if length == i or length > NUMBER_BYTES:
        return False
    for i in range(i, length):
        if text[i] < c"0" or text[i] > c"9":
            return False
        if value > (most - (text[i] - c"0")) // 10:
            return False
        value = value * 10 + (text[i] - c"0")
    out[0] = <int64_t> (0 - value) if negative else <int64_t> value
    return True


cdef uint32_t format_number(uint8_t *out, int64_t number) noexcept nogil:
    cdef uint8_t digits[NUMBER_BYTES]
    cdef uint32_t count = 0
    cdef uint32_t length = 0
    cdef uint64_t rest = 0 - <uint64_t> number if number < 0 else <uint64_t> number
    if number < 0:
        out[0] = c"-"
        length = 1
    while count == 0 or rest:
        digits[count] = <uint8_t> (c"0" + rest % 10)
        rest //= 10
        count += 1
    while count:
        count -= 1
        out[length] = digits[count]
        length += 1
    return length


cdef extern from *:
    """
    static inline bool add_overflows(int64_t a, int64_t b, int64_t *out) { return __builtin_add_overflow(a, b, out); }
    """
    bint add_overflows(int64_t a, int64_t b, int64_t *out) noexcept nogil


cdef uint32_t check_increment(const tree_place *at, int64_t by, int64_t *out) noexcept nogil:
    cdef int64_t before = 0
    if at.found != NULL and not parse_number(at.found, &before):
        return NOT_A_NUMBER
    return OVERFLOW if add_overflows(before, by, out) else OK


# ---- transactions ---------------------------------------------------------------------------------------------------


cdef inline bint relation_holds(uint8_t relation, int order) noexcept nogil:
    if relation == RELATION_EQUAL:
        return order == 0
    if relation == RELATION_NOT_EQUAL:
        return order != 0
    if relation == RELATION_LESS:
        return order < 0
    if relation == RELATION_GREATER:
        return order > 0
    return order <= 0 if relation == RELATION_AT_MOST else order >= 0


cdef inline uint64_t field_of(const item *row, uint8_t target) noexcept nogil:
    if row == NULL:
        return 0
    if target == COMPARE_MOD_REVISION:
        return row.mod_revision
    if target == COMPARE_CREATE_REVISION:
        return row.create_revision
    return row.version if target == COMPARE_VERSION else row.session


cdef uint32_t check_comparison(StoreState *store, const command_part *compare) noexcept nogil:
    """Return OK if a condition holds, COMPARE_FAILED if it does not, or NOT_A_NUMBER."""
    cdef const item *row = forest_get(store.trees, KEYS, compare.key.bytes, compare.key.length)
    cdef uint8_t digits[NUMBER_BYTES]
    cdef int64_t operand = <int64_t> compare.operand
    cdef int64_t number = 0
    cdef uint64_t field
    cdef int order
    if row == NULL and compare.target in (COMPARE_VALUE, COMPARE_DIGITS):
        return OK if compare.relation == RELATION_NOT_EQUAL else COMPARE_FAILED
    if compare.target == COMPARE_VALUE:
        order = tree_compare(item_value(row), row.value_length, compare.value.bytes, compare.value.length)
    elif compare.target < COMPARE_NUMBER:
        field = field_of(row, compare.target)
        order = <int> (field > compare.operand) - <int> (field < compare.operand)
    elif row == NULL or parse_number(row, &number):
        order = <int> (number > operand) - <int> (number < operand)
    elif compare.target == COMPARE_DIGITS:
        order = tree_compare(item_value(row), row.value_length, digits, format_number(digits, operand))
    else:
        return NOT_A_NUMBER
    return OK if relation_holds(compare.relation, order) else COMPARE_FAILED


cdef uint32_t check_operation(
    StoreState *store, const command *cmd, const command_part *part, Growth *growth, uint64_t *number
) noexcept nogil:
    """Return OK, or the status with which an operation of a transaction is refused."""
    cdef tree_place at
    cdef int64_t total
    cdef uint8_t text[NUMBER_BYTES]
    cdef uint64_t owner = cmd.session if part.owned else 0
    cdef uint32_t status
    cdef Lifetime lifetime
    if part.operation != OPERATION_PUT and part.operation != OPERATION_INCREMENT:
        return OK
    forest_seek(store.trees, KEYS, part.key.bytes, part.key.length, &at)
    if part.operation == OPERATION_PUT:
        number[0] = check_put(store, &at, part.key.length, part.value.length, owner, put_lifetime(part.ttl_ms), growth)
    else:
        status = check_increment(&at, part.by, &total)
        if status:
            return status
        lifetime = increment_lifetime(store, at.found, part.ttl_ms, owner)
        number[0] = check_put(store, &at, part.key.length, format_number(text, total), owner, lifetime, growth)
    return LIMIT if number[0] else OK


cdef inline bint fits_into_result(StoreState *store, const item *row) noexcept nogil:
    return store.body.length + item_cost(row) <= store.limits[<int> LIMIT_RESULT_BYTES]


cdef int execute_range(StoreState *store, const command_part *part) except -1 nogil:
    """Write u8 whether more keys follow (because of the limit, or of the size of a result), u32 count, and the rows."""
    cdef tree_cursor cursor
    cdef const item *row
    cdef uint32_t count = 0
    cdef size_t head = store.body.length
    if sink_u8(&store.body, 0) < 0 or sink_u32(&store.body, 0) < 0:
        no_memory()
    tree_seek(&cursor, forest_root(store.trees, KEYS), part.key.bytes, part.key.length)
    while True:
        row = tree_at(&cursor)
        if row == NULL or (
            part.end.length and tree_compare(item_key(row), row.key_length, part.end.bytes, part.end.length) >= 0
        ):
            break
        if (part.limit and count == part.limit) or not fits_into_result(store, row):
            store.body.bytes[head] = 1
            break
        if put_row(&store.body, row) < 0:
            no_memory()
        count += 1
        tree_next(&cursor)
    store_le32(store.body.bytes + head + 1, count)
    return 0


cdef int execute_operation(
    StoreState *store, const command *cmd, const command_part *part, uint64_t *deletes_left
) except -1 nogil:
    """Execute one operation, which has been checked, and write its result: u8 operation, then its fields."""
    cdef tree_place at
    cdef uint8_t text[NUMBER_BYTES]
    cdef uint64_t owner = cmd.session if part.owned else 0
    cdef int64_t total = 0
    cdef uint64_t removed = 0
    cdef uint32_t more = 0
    cdef Lifetime lifetime
    if sink_u8(&store.body, part.operation) < 0:
        no_memory()
    if part.operation == OPERATION_RANGE:
        return execute_range(store, part)
    if part.operation == OPERATION_MOVE:
        return execute_move(store, cmd, part, deletes_left)
    if part.operation == OPERATION_DELETE_RANGE:
        removed = min(deletes_left[0], <uint64_t> part.limit) if part.limit else deletes_left[0]
        delete_rows(store, part.key, part.end, removed, &removed, &more)
        deletes_left[0] -= removed
        if sink_u8(&store.body, <uint8_t> more) < 0 or sink_u64(&store.body, removed) < 0:
            no_memory()
        return 0
    forest_seek(store.trees, KEYS, part.key.bytes, part.key.length, &at)
    if part.operation == OPERATION_PUT:
        return apply_put(store, &at, part.key, part.value.bytes, part.value.length, owner, put_lifetime(part.ttl_ms))
    if part.operation == OPERATION_DELETE:
        if sink_u8(&store.body, <uint8_t> (at.found != NULL)) < 0:
            no_memory()
        return delete_row(store, &at, EVENT_DELETE) if at.found != NULL else 0
    if part.operation == OPERATION_INCREMENT:
        check_increment(&at, part.by, &total)
        if sink_u64(&store.body, <uint64_t> total) < 0:
            no_memory()
        lifetime = increment_lifetime(store, at.found, part.ttl_ms, owner)
        return apply_put(store, &at, part.key, text, format_number(text, total), owner, lifetime)
    # A get writes 0 if the key does not exist, 1 and the row, or 2 if the row would make the result too long.
    if at.found == NULL or not fits_into_result(store, at.found):
        if sink_u8(&store.body, 0 if at.found == NULL else 2) < 0:
            no_memory()
        return 0
    if sink_u8(&store.body, 1) < 0:
        no_memory()
    if put_row(&store.body, at.found) < 0:
        no_memory()
    return 0


cdef int apply_transaction(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef command_part part
    cdef Growth growth
    cdef uint32_t at = 0
    cdef uint32_t i
    cdef uint32_t first
    cdef uint32_t last
    cdef uint32_t status
    cdef bint succeeded = True
    cdef uint64_t most = store.limits[<int> LIMIT_TRANSACTION_OPERATIONS]
    cdef uint64_t deletes_left = store.limits[<int> LIMIT_DELETE_RANGE_KEYS]
    if cmd.compares > most or cmd.thens > most or cmd.elses > most:
        out.status = LIMIT
        out.number = LIMIT_TRANSACTION_OPERATIONS
        return 0
    for i in range(cmd.compares):
        command_compare_next(cmd, &at, &part)
        status = check_comparison(store, &part)
        if status == NOT_A_NUMBER:
            out.status = status
            out.number = i + 1
            return 0
        if status != OK:
            succeeded = False
            break
    first = 0 if succeeded else cmd.thens
    last = cmd.thens if succeeded else cmd.thens + cmd.elses
    growth.keys = growth.bytes = growth.owned = growth.client = 0
    growth.reserve = cmd.flags & COMMAND_RESERVE
    at = 0
    for i in range(last):
        command_part_next(cmd, &at, &part)
        if i < first:
            continue
        out.status = check_operation(store, cmd, &part, &growth, &out.number)
        if out.status:
            return 0
    out.number = last - first
    if succeeded:
        out.flags |= SUCCEEDED
    at = 0
    for i in range(last):
        command_part_next(cmd, &at, &part)
        if i >= first:
            execute_operation(store, cmd, &part, &deletes_left)
    return 0


cdef int keys_apply(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef tree_place at
    cdef Growth growth
    cdef uint8_t text[NUMBER_BYTES]
    cdef uint64_t owner = cmd.session if cmd.flags & COMMAND_OWNED else 0
    cdef uint64_t most = store.limits[<int> LIMIT_DELETE_RANGE_KEYS]
    cdef int64_t total = 0
    cdef uint32_t more = 0
    cdef Lifetime lifetime = put_lifetime(cmd.key_ttl_ms)
    if cmd.operation == OPERATION_TRANSACTION:
        return apply_transaction(store, cmd, out)
    if cmd.operation == OPERATION_DELETE_RANGE:
        if cmd.limit and cmd.limit < most:
            most = cmd.limit
        delete_rows(store, cmd.key, cmd.end, most, &out.number, &more)
        if more:
            out.flags |= MORE
        return 0
    growth.keys = growth.bytes = growth.owned = growth.client = 0
    growth.reserve = cmd.flags & COMMAND_RESERVE
    forest_seek(store.trees, KEYS, cmd.key.bytes, cmd.key.length, &at)
    if cmd.operation == OPERATION_DELETE:
        if at.found != NULL:
            out.number = 1
            delete_row(store, &at, EVENT_DELETE)
        return 0
    if cmd.operation == OPERATION_INCREMENT:
        out.status = check_increment(&at, cmd.by, &total)
        if out.status:
            return 0
        lifetime = increment_lifetime(store, at.found, cmd.key_ttl_ms, owner)
        out.number = check_put(store, &at, cmd.key.length, format_number(text, total), owner, lifetime, &growth)
        if out.number:
            out.status = LIMIT
            return 0
        out.number = <uint64_t> total
        return apply_put(store, &at, cmd.key, text, format_number(text, total), owner, lifetime)
    if cmd.operation == OPERATION_COMPARE_AND_SET:
        out.number = 0 if at.found == NULL else at.found.mod_revision
        if out.number != cmd.revision:
            out.status = COMPARE_FAILED
            return 0
    out.number = check_put(store, &at, cmd.key.length, cmd.value.length, owner, lifetime, &growth)
    if out.number:
        out.status = LIMIT
        return 0
    return apply_put(store, &at, cmd.key, cmd.value.bytes, cmd.value.length, owner, lifetime)


cdef int keys_expire(StoreState *store, const command *cmd, Outcome *out) except -1 nogil:
    cdef tree_cursor cursor
    cdef tree_place at
    cdef Cohort cohort
    cdef item *indexed
    cdef uint32_t i
    for i in range(cmd.body.length // <uint32_t> COHORT_BYTES):
        cohort.first = load_le64(cmd.body.bytes + i * COHORT_BYTES)
        cohort.second = load_le64(cmd.body.bytes + i * COHORT_BYTES + 8)
        seek_cohort(store, cohort, &cursor)
        while is_in_cohort(&cursor, cohort):
            indexed = item_retain(tree_at(&cursor))
            forest_seek(store.trees, KEYS, item_key(indexed) + <int> COHORT_BYTES, indexed.key_length - COHORT_BYTES, &at)
            delete_row(store, &at, EVENT_EXPIRE)
            item_release(indexed)
            out.number += 1
            seek_cohort(store, cohort, &cursor)
    return 0


cdef int keys_end_session(StoreState *store, Session *session) except -1 nogil:
    cdef uint8_t prefix[8]
    cdef tree_cursor cursor
    cdef tree_place at
    cdef item *row
    store_be64(prefix, session.id)
    while session.keys:
        tree_seek(&cursor, forest_root(store.trees, OWNED), prefix, 8)
        row = item_retain(tree_at(&cursor))
        forest_seek(store.trees, KEYS, item_key(row) + 8, row.key_length - 8, &at)
        delete_row(store, &at, EVENT_EXPIRE)
        row_remove(store, OWNED, item_key(row), row.key_length)
        item_release(row)
        session.keys -= 1
    return 0


cdef int key_restore(StoreState *store, const item *row) except -1 nogil:
    if (
        row.create_revision == 0
        or row.create_revision > row.mod_revision
        or row.mod_revision > applied_revision(store)
        or row.version == 0
        or not row.create_revision <= item_ttl_since(row) <= row.mod_revision
        or (row.session and session_of(store, row.session) == NULL)
        or (row.client and client_of_number(store, row.client) == NULL)
        or (item_has_ttl(row) and (row.session or not 0 < item_ttl_ms(row) <= KEY_TTL_MAX_MS))
    ):
        return 0
    if row.client:
        client_of_number(store, row.client).bytes += key_cost(row)
    if item_has_ttl(row):
        join_cohort(store, row)
    if row.session:
        add_to_owner(store, row.session, item_key(row), row.key_length)
    return 1
