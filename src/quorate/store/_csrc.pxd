"""The C kernels that only the store uses. The headers describe them."""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint16_t, uint32_t, uint64_t

cdef extern from "base.h" nogil:
    enum:
        KEY_BYTES_MAX
        VALUE_BYTES_MAX
        PERMIT_NAME_MAX
        LABEL_BYTES_MAX
        HOLDER_VALUE_MAX
        TRANSACTION_OPERATIONS_MAX

# An encoded result: u8 status, u8 flags, u64 revision, u64 number, and then its body.
cdef enum:
    RESULT_NUMBER = 10  # the offset of the number
    RESULT_HEAD = 18    # the offset of the body

cdef extern from "item.h" nogil:
    enum:
        ITEM_TTL_BYTES
        ITEM_KEPT_TTL_BYTES
    ctypedef struct item:
        uint32_t length
        uint64_t create_revision
        uint64_t mod_revision
        uint64_t version
        uint64_t session
        uint32_t value_length
        uint16_t key_length
        uint16_t client
    const uint8_t *item_key(const item *row)
    const uint8_t *item_value(const item *row)
    uint8_t *item_value_to_fill(item *row)
    item *item_new(const void *key, uint16_t key_length, uint32_t value_length)
    item *item_retain(const item *row)
    void item_release(const item *row)
    bint item_has_ttl(const item *row)
    uint64_t item_ttl_ms(const item *row)
    uint32_t item_ttl_bytes(const item *row)
    uint64_t item_ttl_since(const item *row)
    void item_set_ttl(item *row, uint64_t ttl_ms, uint64_t since)
    uint64_t item_cost(const item *row)
    void store_be64(void *at, uint64_t x)
    uint64_t load_be64(const void *at)

cdef extern from "pool.h" nogil:
    ctypedef struct pool:
        pass
    ctypedef struct pool_figures:
        uint64_t used
        uint64_t surplus
        uint64_t slabs
    bint pool_collect(pool *blocks, uint64_t budget)
    pool_figures pool_measure(const pool *blocks)
    uint64_t pool_lasting_surplus(pool *blocks)
    void pool_begin_sweep(pool *blocks)
    bint pool_sweep(pool *blocks)
    bint pool_begin_draining(pool *blocks, uint64_t least)
    void pool_end_draining(pool *blocks)

cdef extern from "tree.h" nogil:
    enum:
        TREE_HOLDS
        TREE_TABLES
    ctypedef struct tree_node:
        pass
    ctypedef struct tree_version:
        uint64_t revision
        uint64_t bytes
        uint64_t *counts
        tree_node **roots
    ctypedef struct forest:
        pass
    ctypedef struct forest_hold:
        pass
    ctypedef struct tree_place:
        item *found
    ctypedef struct tree_cursor:
        int32_t height
    ctypedef struct forest_figures:
        uint64_t nodes
        uint64_t retired
        uint64_t node_bytes
    forest *forest_new()
    void forest_free(forest *trees)
    void forest_seek(const forest *trees, uint32_t table, const void *key, uint32_t length, tree_place *out)
    void forest_seek_next(const forest *trees, const item *row, tree_place *path)
    const tree_node *forest_near_leaf(const forest *trees, uint32_t table, const void *key, uint32_t length)
    void forest_near_item(const tree_node *leaf, const void *key, uint32_t length)
    item *forest_get(const forest *trees, uint32_t table, const void *key, uint32_t length)
    item *forest_item(forest *trees, const void *key, uint16_t key_length, uint32_t value_length)
    int forest_set(forest *trees, tree_place *path, item *row)
    int forest_remove(forest *trees, tree_place *path)
    int forest_publish(forest *trees, uint64_t index)
    int forest_adopt(forest *trees, forest *from_, uint64_t index)
    uint64_t forest_reclaim(forest *trees, uint32_t budget)
    void forest_write_at(forest *trees, uint64_t index)
    const tree_node *forest_root(const forest *trees, uint32_t table)
    uint64_t forest_count(const forest *trees, uint32_t table)
    uint64_t forest_bytes(const forest *trees)
    forest_figures forest_measure(const forest *trees)
    void forest_release(forest *trees, const item *row)
    pool *forest_pool(forest *trees)
    void forest_begin_moving(forest *trees)
    int forest_move_rows(forest *trees, uint32_t table, uint64_t budget)
    item *forest_moved_copy(forest *trees, const item *row)
    uint64_t forest_held_bytes(const forest *trees, uint64_t revision)
    uint32_t forest_free_holds(const forest *trees)
    forest_hold *forest_keep(forest *trees)
    const tree_version *forest_held(const forest_hold *hold)
    void forest_drop(forest_hold *hold)
    const tree_version *forest_pin(forest *trees, uint32_t *ticket)
    void forest_unpin(forest *trees, uint32_t ticket)
    const item *tree_get(const tree_node *root, const void *key, uint32_t length)
    void tree_seek(tree_cursor *cursor, const tree_node *root, const void *key, uint32_t length)
    void tree_next(tree_cursor *cursor)
    const item *tree_at(const tree_cursor *cursor)
    uint64_t tree_count(
        const tree_node *root, const void *start, uint32_t start_length, const void *end, uint32_t end_length
    )
    int tree_compare(const void *a, uint32_t a_length, const void *b, uint32_t b_length)

cdef extern from "command.h" nogil:
    const uint64_t KEY_TTL_MAX_MS
    const uint64_t MILLIONTHS
    const uint64_t TOKENS_MAX
    enum:
        COMMAND_VERSION
        STORE_VERSION
        STORE_VERSION_AUTOMATIC
        STORE_VERSION_COMMON
        STORE_VERSION_TTL
        STORE_VERSION_KEPT_TTL
        STORE_VERSION_COUNTERS
        STORE_VERSION_FOUNDING
        STORE_VERSION_BUCKETS
        STAMP_BYTES
        TAKE_PARTS_MAX
        TAKE_COSTS_MAX
        MOVE_KEYS_MAX
        MOVE_ROUTES_MAX
        COHORT_BYTES
        EXPIRY_COHORTS_MAX
        COMMAND_HEAD
        NONCE_BYTES
        OPERATION_PUT
        OPERATION_DELETE
        OPERATION_DELETE_RANGE
        OPERATION_COMPARE_AND_SET
        OPERATION_INCREMENT
        OPERATION_TRANSACTION
        OPERATION_SESSION_OPEN
        OPERATION_SESSION_END
        OPERATION_ACQUIRE
        OPERATION_RELEASE
        OPERATION_CANCEL
        OPERATION_HOLDER_VALUE
        OPERATION_FORCE_RELEASE
        OPERATION_SET_LIMITS
        OPERATION_SET_VERSION
        OPERATION_COMPACT_HISTORY
        OPERATION_EXPIRE_KEYS
        OPERATION_TAKE
        OPERATION_GET
        OPERATION_RANGE
        OPERATION_MOVE
        OPERATION_REFUSED
        COMMAND_NUMBERED
        COMMAND_FENCED
        COMMAND_OWNED
        COMMAND_TRY
        COMMAND_RESERVE
        COMMAND_TTL
        COMMAND_KEPT_TTL
        COMMAND_NUMBERS
        PART_TTL
        COMPARE_VALUE
        COMPARE_MOD_REVISION
        COMPARE_CREATE_REVISION
        COMPARE_VERSION
        COMPARE_SESSION
        COMPARE_NUMBER
        COMPARE_DIGITS
        RELATION_EQUAL
        RELATION_NOT_EQUAL
        RELATION_LESS
        RELATION_GREATER
        RELATION_AT_MOST
        PERMIT_MUTEX
        PERMIT_SEMAPHORE
        PERMIT_RWLOCK
        PERMIT_ELECTION
        RWLOCK_CAPACITY
        END_GOODBYE
        END_EXPIRED
        END_PROCESS_EXIT
        END_FORCED
    ctypedef struct view:
        const uint8_t *bytes
        uint32_t length
    ctypedef struct command:
        uint8_t version
        uint8_t operation
        uint8_t kind
        uint8_t reason
        uint8_t new_version
        uint16_t flags
        uint16_t compares
        uint16_t thens
        uint16_t elses
        uint16_t limits
        uint32_t window
        uint32_t limit
        uint32_t ttl_ms
        uint32_t capacity
        uint32_t units
        uint64_t session
        uint64_t number
        uint64_t fence_token
        uint64_t token
        uint64_t revision
        uint64_t acquisition
        uint64_t target
        uint64_t now_ms
        uint64_t key_ttl_ms
        uint64_t burst
        uint64_t refill
        uint64_t period_us
        int64_t by
        view fence_name
        view key
        view end
        view value
        view name
        view label
        view nonce
        view stamp
        view body
    ctypedef struct command_part:
        uint8_t operation
        uint8_t owned
        uint8_t target
        uint8_t relation
        uint32_t limit
        uint64_t operand
        uint64_t ttl_ms
        int64_t by
        view key
        view end
        view value
        view routes
    ctypedef struct move_route:
        view source
        view target
        view marker
    ctypedef struct bucket_part:
        uint64_t holder
        uint64_t sequence
        uint64_t kept
        uint64_t spent
        uint64_t spent_ago_us
        uint64_t wanted
        uint32_t hold_ms
        uint8_t resets
        view key
        view costs
    const char *command_decode(const void *bytes, size_t length, uint8_t known, command *out, int *newer)
    const char *command_admit(const void *bytes, size_t length, command *out)
    int command_compare_next(const command *transaction, uint32_t *at, command_part *out)
    int command_part_next(const command *transaction, uint32_t *at, command_part *out)
    int command_bucket_next(const command *request, uint32_t *at, bucket_part *out)
    int command_route_next(const command_part *move, uint32_t *at, move_route *out)
    bint command_is_take(const uint8_t *bytes, size_t length)
    uint32_t command_parts(const uint8_t *bytes, size_t length)
    uint8_t command_ttl_version(const uint8_t *bytes, size_t length)
    bint command_has_ttl(const uint8_t *bytes, size_t length)
    bint command_has_numbers(const uint8_t *bytes, size_t length)
    bint compare_needs_numbers(uint8_t target, uint8_t relation)
    int command_frees(const uint8_t *bytes, size_t length)
    void command_number(uint8_t *bytes, uint64_t session, uint64_t number, uint32_t window)
