"""The state of a store: creating and freeing it, limits, rows of the tables, and the history of events.

The operations are in `keys.pxi`, `sessions.pxi` and `permits.pxi`.
"""

cdef extern from *:
    """
    #define prefetch(address) __builtin_prefetch(address)
    """
    void prefetch(const void *address) noexcept nogil

# Each limit: the default, the lowest and the highest value. They are constants of the store version that brought them: a node
# with other ones would get other results from the same entries.
cdef uint64_t[23][3] LIMITS
LIMITS[0] = [0, 0, 0]
LIMITS[<int> LIMIT_KEY_BYTES] = [4096, 1, 4096]
LIMITS[<int> LIMIT_VALUE_BYTES] = [1 << 20, 1, 8 << 20]
LIMITS[<int> LIMIT_KEYS] = [10_000_000, 1, 1 << 32]
LIMITS[<int> LIMIT_STORE_BYTES] = [4 << 30, 1 << 10, 1 << 44]
LIMITS[<int> LIMIT_TRANSACTION_OPERATIONS] = [128, 1, 256]
LIMITS[<int> LIMIT_RESULT_BYTES] = [1 << 20, 1 << 10, 8 << 20]
LIMITS[<int> LIMIT_DELETE_RANGE_KEYS] = [10_000, 1, 100_000]
LIMITS[<int> LIMIT_SESSIONS] = [20_000, 1, 1_000_000]
LIMITS[<int> LIMIT_SESSION_KEYS] = [10_000, 1, 100_000]
LIMITS[<int> LIMIT_SESSION_RESULTS] = [4096, 1, 65_536]
LIMITS[<int> LIMIT_SESSION_RESULT_BYTES] = [1 << 16, 0, 1 << 24]
LIMITS[<int> LIMIT_SESSION_PERMITS] = [10_000, 1, 100_000]
LIMITS[<int> LIMIT_SESSION_TTL_MIN_MS] = [500, 1, 3_600_000]
LIMITS[<int> LIMIT_SESSION_TTL_MAX_MS] = [3_600_000, 1000, 86_400_000]
LIMITS[<int> LIMIT_PERMITS] = [1_000_000, 1, 100_000_000]
LIMITS[<int> LIMIT_PERMIT_WAITERS] = [10_000, 1, 100_000]
LIMITS[<int> LIMIT_IDLE_PERMITS] = [10_000, 0, 1_000_000]
LIMITS[<int> LIMIT_HISTORY_EVENTS] = [100_000, 0, 10_000_000]
LIMITS[<int> LIMIT_HISTORY_BYTES] = [16 << 20, 0, 1 << 34]
# Since store version 3. By default one client can take a quarter of all sessions and half of all bytes.
LIMITS[<int> LIMIT_CLIENT_SESSIONS] = [5000, 1, 1_000_000]
LIMITS[<int> LIMIT_CLIENT_PERMITS] = [50_000, 1, 100_000_000]
LIMITS[<int> LIMIT_CLIENT_BYTES] = [2 << 30, 1, 1 << 44]


cdef uint64_t limit_default(uint32_t limit) noexcept nogil:
    return LIMITS[limit][0]


cdef uint64_t limit_least(uint32_t limit) noexcept nogil:
    return LIMITS[limit][1]


cdef uint64_t limit_most(uint32_t limit) noexcept nogil:
    return LIMITS[limit][2]


cdef inline uint32_t limits_end(uint8_t version) noexcept nogil:
    """Return the number after the last limit that a store version has."""
    return LIMITS_END if version >= 3 else LIMITS_END_BEFORE_3


cdef int no_memory() except -1 nogil:
    with gil:
        raise MemoryError("out of memory in the store")


cdef StoreState *store_new(uint8_t known_version) except NULL nogil:
    cdef StoreState *store = <StoreState *> calloc(1, sizeof(StoreState))
    cdef uint32_t i
    if store == NULL:
        no_memory()
    store.trees = forest_new()
    if store.trees == NULL:
        free(store)
        no_memory()
    store.sessions = new unordered_map[uint64_t, Session*]()
    store.nonces = new cpp_map[NonceKey, uint64_t]()
    store.clients = new vector[Client*]()
    store.client_names = new unordered_map[string, uint16_t]()
    store.first_free = 1
    store.dirty = new vector[uint64_t]()
    store.changes = new vector[SessionChange]()
    store.due = new cpp_set[string]()
    store.cluster_version = 1
    store.known_version = known_version
    for i in range(<uint32_t> LIMITS_END):
        store.limits[i] = LIMITS[i][0]
    return store


cdef void store_free(StoreState *store) noexcept nogil:
    """Free the store. No reader and no snapshot may use it."""
    if store == NULL:
        return
    history_clear(store, 0)
    free(store.history.all)
    forest_free(store.trees)
    for pair in store.sessions[0]:
        free(pair.second)
    for client in store.clients[0]:
        free(client)
    del store.sessions
    del store.clients
    del store.client_names
    del store.nonces
    del store.dirty
    del store.changes
    del store.due
    sink_free(&store.membership)
    sink_free(&store.body)
    sink_free(&store.reason)
    free(store)


cdef int row_put_for(
    StoreState *store, uint16_t client, uint32_t table, const uint8_t *key, uint32_t length, const void *value,
    uint32_t value_length
) except -1 nogil:
    cdef tree_place at
    cdef item *row = forest_item(store.trees, key, <uint16_t> length, value_length)
    if row == NULL:
        no_memory()
    if value_length:
        memcpy(item_value_to_fill(row), value, value_length)
    row.mod_revision = store.writing
    row.client = client
    forest_seek(store.trees, table, key, length, &at)
    if forest_set(store.trees, &at, row) < 0:
        no_memory()
    return 0


cdef int row_put(
    StoreState *store, uint32_t table, const uint8_t *key, uint32_t length, const void *value, uint32_t value_length
) except -1 nogil:
    return row_put_for(store, 0, table, key, length, value, value_length)


cdef int row_remove(StoreState *store, uint32_t table, const uint8_t *key, uint32_t length) except -1 nogil:
    """Remove a row. Return whether it existed."""
    cdef tree_place at
    forest_seek(store.trees, table, key, length, &at)
    if at.found == NULL:
        return 0
    if forest_remove(store.trees, &at) < 0:
        no_memory()
    return 1


cdef int history_grow(History *history) except -1 nogil:
    cdef uint64_t size = history.size * 2 if history.size else 256
    cdef uint64_t i
    cdef Event *all = <Event *> malloc(size * sizeof(Event))
    if all == NULL:
        no_memory()
    for i in range(history.first, history.end):
        all[i & (size - 1)] = history.all[i & (history.size - 1)]
    free(history.all)
    history.all = all
    history.size = size
    return 0


cdef int event_add(
    StoreState *store, uint32_t kind, const item *row, uint64_t session, uint64_t acquisition, uint64_t token
) except -1 nogil:
    cdef History *history = &store.history
    cdef Event *event
    cdef Event *before
    cdef uint64_t revision = store.writing
    if history.end - history.first == history.size:
        history_grow(history)
    if history.end > history.first:
        before = &history.all[(history.end - 1) & (history.size - 1)]
        before.last_of_revision = before.revision != revision
    event = &history.all[history.end & (history.size - 1)]
    event.revision = revision
    event.row = item_retain(row)
    event.session = session
    event.acquisition = acquisition
    event.token = token
    event.kind = kind
    event.last_of_revision = 1
    history.end += 1
    history.bytes += item_cost(row)
    return 0


cdef inline void drop_oldest(StoreState *store) noexcept nogil:
    cdef History *history = &store.history
    cdef Event *event = &history.all[history.first & (history.size - 1)]
    history.bytes -= item_cost(event.row)
    history.since = event.revision
    forest_release(store.trees, event.row)
    history.first += 1
    # The rows that are released next have probably left the CPU caches.
    prefetch(history.all[(history.first + 8) & (history.size - 1)].row)


cdef void history_trim(StoreState *store) noexcept nogil:
    """Remove the oldest events, by whole revisions, until the history is within its limits."""
    cdef History *history = &store.history
    while history.end > history.first and (
        history.end - history.first > store.limits[<int> LIMIT_HISTORY_EVENTS]
        or history.bytes > store.limits[<int> LIMIT_HISTORY_BYTES]
        or history.all[history.first & (history.size - 1)].revision <= history.since
    ):
        drop_oldest(store)


cdef void history_clear(StoreState *store, uint64_t since) noexcept nogil:
    cdef History *history = &store.history
    while history.end > history.first:
        drop_oldest(store)
    history.since = since
