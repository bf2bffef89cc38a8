"""Keys with a time to live, and their index. Part of store version 5.

The store has no clock. It keeps how long a key lives, in the key's own row (csrc/item.h), so other keys pay nothing. The leader
measures the time (`key_deadlines.pxi`), and proposes an entry that deletes the keys.

That entry names *cohorts* instead of keys: all keys that one entry wrote with the same time to live. A key that is written again
leaves its cohort. So it is spared, even if the leader had already proposed its expiry. From version 6 on, an increment with
a time to live is the exception: the key stays in its cohort, and so keeps its deadline. From version 7 on, that holds for
every increment that does not give the key to a session.

    EXPIRING  revision, time to live, user key -> nothing
"""

cdef enum:
    EXPIRING_KEY_MAX = 16 + 4096


# How long a written key lives.
cdef struct Lifetime:
    uint64_t ttl_ms  # 0: the key does not expire
    uint64_t since   # the revision at which a kept time to live began; 0 for that of a put


cdef inline Lifetime put_lifetime(uint64_t ttl_ms) noexcept nogil:
    cdef Lifetime lifetime
    lifetime.ttl_ms = ttl_ms
    lifetime.since = 0
    return lifetime


cdef inline Lifetime increment_lifetime(const StoreState *store, const item *before, uint64_t ttl_ms, uint64_t owner) noexcept nogil:
    """Return the lifetime that a key keeps, or else `ttl_ms`. Before version 7, only a new key gets that."""
    cdef Lifetime lifetime = put_lifetime(0)
    cdef bint keeps = ttl_ms != 0 or (store.cluster_version >= STORE_VERSION_COUNTERS and not owner)
    if ttl_ms and (before == NULL or (store.cluster_version >= STORE_VERSION_COUNTERS and not item_has_ttl(before))):
        lifetime.ttl_ms = ttl_ms
        lifetime.since = store.writing  # stored from the start, so that a full store accepts the next increment
    elif keeps and before != NULL and item_has_ttl(before):
        lifetime.ttl_ms = item_ttl_ms(before)
        lifetime.since = item_ttl_since(before)
    return lifetime


cdef inline uint32_t lifetime_bytes(Lifetime lifetime) noexcept nogil:
    if lifetime.since:
        return ITEM_KEPT_TTL_BYTES
    return ITEM_TTL_BYTES if lifetime.ttl_ms else 0


cdef inline void cohort_key(uint8_t *out, uint64_t revision, uint64_t ttl_ms) noexcept nogil:
    store_be64(out, revision)
    store_be64(out + 8, ttl_ms)


cdef inline uint32_t expiring_key(uint8_t *out, const item *row) noexcept nogil:
    cohort_key(out, item_ttl_since(row), item_ttl_ms(row))
    memcpy(out + <int> COHORT_BYTES, item_key(row), row.key_length)
    return COHORT_BYTES + row.key_length


cdef int join_cohort(StoreState *store, const item *row) except -1 nogil:
    cdef uint8_t key[EXPIRING_KEY_MAX]
    return row_put(store, EXPIRING, key, expiring_key(key, row), NULL, 0)


cdef int leave_cohort(StoreState *store, const item *row) except -1 nogil:
    cdef uint8_t key[EXPIRING_KEY_MAX]
    return row_remove(store, EXPIRING, key, expiring_key(key, row))


cdef inline Cohort cohort_of(const item *indexed) noexcept nogil:
    """Return the cohort of a row of EXPIRING."""
    cdef Cohort cohort
    cohort.first = load_be64(item_key(indexed))
    cohort.second = load_be64(item_key(indexed) + 8)
    return cohort


cdef void seek_cohort(const StoreState *store, Cohort cohort, tree_cursor *cursor) noexcept nogil:
    """Move a cursor to the first row of this cohort, or else of the next one."""
    cdef uint8_t key[16]
    cohort_key(key, cohort.first, cohort.second)
    tree_seek(cursor, forest_root(store.trees, EXPIRING), key, sizeof(key))


cdef inline bint is_in_cohort(const tree_cursor *cursor, Cohort cohort) noexcept nogil:
    return tree_at(cursor) != NULL and cohort_of(tree_at(cursor)) == cohort


cdef uint32_t cohort_size(const StoreState *store, Cohort cohort) noexcept nogil:
    """Return how many keys are left of a cohort: at most the operations of one transaction."""
    cdef tree_cursor cursor
    cdef uint32_t size = 0
    seek_cohort(store, cohort, &cursor)
    while is_in_cohort(&cursor, cohort):
        size += 1
        tree_next(&cursor)
    return size
