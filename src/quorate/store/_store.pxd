"""The native interface of the store, for the files of this package and for other packages.

The functions are listed by file, in the order in which ``_store.pyx`` includes the files.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_GET_SIZE
from cython.operator cimport dereference
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libcpp.deque cimport deque
from libcpp.map cimport map as cpp_map
from libcpp.pair cimport pair
from libcpp.queue cimport priority_queue
from libcpp.set cimport set as cpp_set
from libcpp.string cimport string
from libcpp.unordered_map cimport unordered_map
from libcpp.vector cimport vector
from quorate._csrc cimport *
from quorate.store._csrc cimport *

ctypedef pair[uint64_t, uint64_t] NonceKey  # the two halves of the nonce of a session

# Names from Python: str as UTF-8, or bytes, without a copy.

cdef extern from "Python.h":
    const char *PyUnicode_AsUTF8AndSize(object text, Py_ssize_t *size) except NULL


cdef inline int view_of(object name, view *out) except -1:
    """Borrow the bytes of `name`. They are valid as long as that object."""
    cdef Py_ssize_t size
    if PyBytes_CheckExact(name):
        out.bytes = <const uint8_t *> PyBytes_AS_STRING(name)
        size = PyBytes_GET_SIZE(name)
    elif isinstance(name, str):
        out.bytes = <const uint8_t *> PyUnicode_AsUTF8AndSize(name, &size)
    elif isinstance(name, bytes):
        out.bytes = <const uint8_t *> PyBytes_AS_STRING(name)
        size = PyBytes_GET_SIZE(name)
    else:
        raise TypeError(f"invalid name or value of type {type(name).__name__}: expected str or bytes")
    if size > 0x7FFFFFFF:
        raise ValueError(f"name or value too long: {size} bytes; the limit is 2 GiB")
    out.length = <uint32_t> size
    return 0

# state.pxi: the store as plain structs. All replicated data is in the tables of one forest (csrc/tree.h). So readers see the
# changes of an entry all at once, and a snapshot is one version of the forest. Besides the tables there are only counters, and
# indexes that can be built from the tables.
#
# Only the thread that applies entries calls these functions. Readers use a pinned version (reader.pxi).

# The tables, and what their keys consist of. Numbers in keys are big-endian. The files below describe the values.
cdef enum: # Table
    KEYS = 0      # user key
    OWNED = 1     # session, user key; built from KEYS
    SESSIONS = 2  # session
    RESULTS = 3   # session, number
    PERMITS = 4   # name
    QUEUE = 5     # permit, state, token or place in the queue, place in the queue
    ACQUIRED = 6  # session, acquisition; built from QUEUE
    REVOKED = 7   # session, acquisition
    IDLE = 8      # idle since, permit; built from PERMITS
    CLIENTS = 9   # number of the client
    EXPIRING = 10 # cohort, user key; built from KEYS

# The outcome of a command. Below SESSION_LOST the command was executed or refused, and its request number is used up.
cdef enum: # Status
    OK = 0
    COMPARE_FAILED = 1        # number: the key's mod_revision, 0 if it does not exist
    FENCED = 2                # the fence's token does not hold its permit
    LIMIT = 3                 # number: the limit that it would exceed
    NOT_A_NUMBER = 4          # an increment of a value that is not a decimal integer
    OVERFLOW = 5              # an increment beyond 64 bits, signed
    QUEUED = 6                # a waiter
    WOULD_BLOCK = 7           # it would have to wait, and must not
    KIND_MISMATCH = 8         # number: the kind of the first definition
    CAPACITY_MISMATCH = 9     # number: the capacity of the first definition
    UPGRADE_REFUSED = 10      # from reader to writer within one acquisition
    ACQUISITION_CONFLICT = 11 # the number of the acquisition belongs to another request
    NOT_HELD = 12
    REVOKED_BY_FORCE = 13     # body: the reason
    NOT_FOUND = 14
    INVALID = 15              # number: the limit or version that is not valid
    SESSION_LOST = 32
    GAP = 33                  # number: the request that must come first
    BELOW_MARK = 34           # number: the low-water mark
    WINDOW_FULL = 35          # number: how many results are retained at most
    MALFORMED = 36
    VERSION_NOT_ENABLED = 37  # number: the cluster's version

cdef enum: # ResultFlag
    REPLAYED = 1   # the retained result of an earlier application
    MORE = 2       # more keys follow in the range
    GRANTED = 4
    SUCCEEDED = 8  # the conditions of a transaction held
    SHORT = 16     # a repeated request: the data that it had read is not retained

cdef enum: # Limit
    LIMIT_KEY_BYTES = 1
    LIMIT_VALUE_BYTES = 2
    LIMIT_KEYS = 3
    LIMIT_STORE_BYTES = 4
    LIMIT_TRANSACTION_OPERATIONS = 5
    LIMIT_RESULT_BYTES = 6
    LIMIT_DELETE_RANGE_KEYS = 7
    LIMIT_SESSIONS = 8
    LIMIT_SESSION_KEYS = 9
    LIMIT_SESSION_RESULTS = 10
    LIMIT_SESSION_RESULT_BYTES = 11
    LIMIT_SESSION_PERMITS = 12
    LIMIT_SESSION_TTL_MIN_MS = 13
    LIMIT_SESSION_TTL_MAX_MS = 14
    LIMIT_PERMITS = 15
    LIMIT_PERMIT_WAITERS = 16
    LIMIT_IDLE_PERMITS = 17
    LIMIT_HISTORY_EVENTS = 18
    LIMIT_HISTORY_BYTES = 19
    LIMIT_CLIENT_SESSIONS = 20
    LIMIT_CLIENT_PERMITS = 21
    LIMIT_CLIENT_BYTES = 22
    LIMITS_END = 23
    LIMITS_END_BEFORE_3 = 20  # of store versions 1 and 2

cdef enum: # EventKind
    EVENT_PUT = 1
    EVENT_DELETE = 2   # row: as it was before
    EVENT_EXPIRE = 3   # the same, because its session ended or its time to live has passed
    EVENT_GRANT = 4    # row: of the permit; token, session and acquisition: of the holder
    EVENT_RELEASE = 5
    EVENT_REVOKE = 6
    EVENT_VALUE = 7    # a holder changed its value
    EVENT_WAIT = 8     # session and acquisition began to wait; token is 0

cdef struct Event:
    uint64_t revision
    item *row  # one reference
    uint64_t session
    uint64_t acquisition
    uint64_t token
    uint32_t kind
    uint32_t last_of_revision

# A ring buffer with the latest events; its size is a power of two.
cdef struct History:
    Event *all
    uint64_t size
    uint64_t first  # position of the oldest event, counted since the store was created
    uint64_t end    # position after the newest event
    uint64_t bytes
    uint64_t since  # all events after this revision are here
    uint64_t founded  # the revision of a founding that no data came before, or 0

cdef enum: # TidyPhase
    TIDY_RESTING = 0
    TIDY_MOVING_KEYS = 1
    TIDY_MOVING_EVENTS = 2
    TIDY_SWEEPING = 3

# How far giving memory back has come (tidy.pxi).
cdef struct Tidying:
    uint8_t phase         # TidyPhase
    bint may_move_rows    # a sweep may have left slabs half empty
    uint64_t due_us       # of the next look at the surplus
    uint64_t next_event   # position in the history

# What one client uses (clients.pxi).
cdef struct Client:
    uint64_t bytes     # of the keys that it wrote last, and of the values in QUEUE of its sessions
    uint64_t permits   # of its sessions
    uint32_t sessions
    uint16_t number    # in the rows of KEYS and SESSIONS; 0 is no client
    uint8_t name_length
    uint8_t name[255]

cdef struct Session:
    uint64_t id
    uint64_t opened_ms
    uint64_t applied       # invariant: mark <= applied; the results in (mark, applied] are retained
    uint64_t mark
    uint64_t result_bytes  # of the retained bodies
    uint32_t ttl_ms
    uint32_t keys          # rows in OWNED
    uint32_t permits       # rows in ACQUIRED and REVOKED
    uint64_t value_bytes   # of the values in its rows of QUEUE
    Client *client         # or NULL; owned by StoreState.clients
    uint8_t dirty          # its row in SESSIONS must be written again
    uint8_t nonce[16]
    uint8_t label_length
    uint8_t label[255]

# A session that was opened or ended since the last deadlines_take(). Not replicated.
cdef struct SessionChange:
    uint64_t id
    uint32_t ttl_ms  # 0: ended

cdef struct StoreState:
    forest *trees
    uint64_t applied_index
    uint64_t applied_term
    uint64_t revision_offset # an entry's revision is its index plus this; it grows only at a founding (founding.pxi)
    uint64_t writing         # revision of the entry that is being applied, or of the last one
    uint64_t published_index
    uint64_t clock_ms       # the highest time in any entry; only for display, never for decisions
    uint64_t history_floor  # replicated: watches cannot resume from before this revision
    uint8_t cluster_version
    uint8_t known_version   # newest version that this program supports; not replicated
    uint8_t origin[16]      # random: distinguishes clusters whose members have the same names; zeros: none yet
    uint64_t limits[23]
    sink membership         # configuration of the Raft core, as bytes
    unordered_map[uint64_t, Session*] *sessions
    cpp_map[NonceKey, uint64_t] *nonces  # nonce -> session; a tree, because clients could choose nonces with equal hashes
    vector[Client*] *clients  # by number; NULL where a number is free
    unordered_map[string, uint16_t] *client_names
    uint32_t first_free     # all client numbers below are in use
    Client *client          # whose command is being applied, or NULL
    vector[uint64_t] *dirty
    vector[SessionChange] *changes
    cpp_set[string] *due    # permits whose first waiter fits, which the next entry grants; built from PERMITS and QUEUE
    uint32_t granted        # waiters that the current entry has granted
    History history
    Tidying tidying
    sink body               # of the current result
    sink reason             # why the last command was malformed

# The current result, without its body (StoreState.body).
cdef struct Outcome:
    uint32_t status
    uint32_t flags
    uint64_t number

cdef inline bint has_origin(const uint8_t *origin) noexcept nogil:
    return (load_le64(origin) | load_le64(origin + 8)) != 0

cdef inline uint64_t applied_revision(const StoreState *store) noexcept nogil:
    return store.applied_index + store.revision_offset

# Returns the index of the entry with this revision. For a revision from before the founding, it is no later than the founding's.
cdef inline uint64_t index_of_revision(const StoreState *store, uint64_t revision) noexcept nogil:
    return revision - min(revision, store.revision_offset)

# Returns the revision after which a watch continues. An empty store had no events that the watch could miss.
cdef inline uint64_t watch_start(const StoreState *store, uint64_t after) noexcept nogil:
    return store.history.founded if after < index_of_revision(store, store.history.founded) else after

cdef StoreState *store_new(uint8_t known_version) except NULL nogil
cdef void store_free(StoreState *store) noexcept nogil
cdef int no_memory() except -1 nogil
cdef uint64_t limit_default(uint32_t limit) noexcept nogil
cdef uint64_t limit_least(uint32_t limit) noexcept nogil
cdef uint64_t limit_most(uint32_t limit) noexcept nogil

# Rows of the tables that are not user keys. `client`: the number of the client that the row counts for.
cdef int row_put_for(
    StoreState *store, uint16_t client, uint32_t table, const uint8_t *key, uint32_t length, const void *value,
    uint32_t value_length
) except -1 nogil
cdef int row_put(
    StoreState *store, uint32_t table, const uint8_t *key, uint32_t length, const void *value, uint32_t value_length
) except -1 nogil
cdef int row_remove(StoreState *store, uint32_t table, const uint8_t *key, uint32_t length) except -1 nogil

# The history of events. It retains `row`.
cdef int event_add(
    StoreState *store, uint32_t kind, const item *row, uint64_t session, uint64_t acquisition, uint64_t token
) except -1 nogil
cdef void history_trim(StoreState *store) noexcept nogil
cdef void history_clear(StoreState *store, uint64_t since) noexcept nogil

# Take one step toward giving unused memory back (tidy.pxi). Returns whether the next step should follow at once; otherwise call
# it about once a second, or more often. `now` is in microseconds. With `is_urgent`, no memory is kept for later use.
cdef int store_tidy(StoreState *store, uint64_t now, bint is_urgent) except -1 nogil


cdef inline Session *session_of(StoreState *store, uint64_t id) noexcept nogil:
    position = store.sessions.find(id)
    if position == store.sessions.end():
        return NULL
    return dereference(position).second

# expiring.pxi: keys with a time to live

ctypedef pair[uint64_t, uint64_t] Cohort  # the revision at which a time to live began, and its milliseconds

cdef enum:
    ROW_COST = 56  # item_cost() without key and value

# What a key with a time to live costs in EXPIRING.
cdef inline uint64_t expiring_cost(uint32_t key_length) noexcept nogil:
    return <uint64_t> ROW_COST + <uint64_t> COHORT_BYTES + key_length

# What a row of KEYS counts toward the limits.
cdef inline uint64_t key_cost(const item *row) noexcept nogil:
    return item_cost(row) + (expiring_cost(row.key_length) if item_has_ttl(row) else 0)

# clients.pxi: how much of the store each client uses

# Returns the client to which a session with this label belongs, or NULL if there is none yet.
cdef Client *client_of_label(StoreState *store, const uint8_t *label, uint32_t length) noexcept nogil
# Counts a session for its client from now on. `client`: from client_of_label.
cdef int client_join(StoreState *store, Session *session, Client *client) except -1 nogil
# The session has no keys and permits any more.
cdef int client_leave(StoreState *store, Session *session) except -1 nogil
# The store begins to count: assigns all sessions to their clients.
cdef int clients_begin(StoreState *store) except -1 nogil
# For a snapshot that is being restored: adds a client from its row. Returns 0 if the row is not valid.
cdef int client_restore(StoreState *store, const item *row) except -1 nogil
# Appends the clients that use the largest part of one of their limits, at most `most` of them, the largest first. Returns -1
# if there is no memory.
cdef int write_largest_clients(StoreState *store, uint32_t most, sink *out) except? -1 nogil
# Frees a client that has no session and no key.
cdef int client_forget(StoreState *store, Client *client) except -1 nogil

# A row of KEYS is written by the current client.
cdef inline void client_charge(StoreState *store, item *row) noexcept nogil:
    if store.client != NULL:
        row.client = store.client.number
        store.client.bytes += key_cost(row)

# A row of KEYS is replaced or deleted.
cdef inline int client_credit(StoreState *store, const item *row) except -1 nogil:
    cdef Client *client
    if row.client:
        client = store.clients[0][row.client]
        client.bytes -= key_cost(row)
        if client.bytes == 0 and client.sessions == 0:
            return client_forget(store, client)
    return 0

# A session has more or fewer permits.
cdef inline void count_permits(Session *session, int64_t change) noexcept nogil:
    session.permits += <uint32_t> change
    if session.client != NULL:
        session.client.permits += <uint64_t> change

# A session has more or fewer bytes of values in QUEUE.
cdef inline void count_values(Session *session, int64_t change) noexcept nogil:
    session.value_bytes += <uint64_t> change
    if session.client != NULL:
        session.client.bytes += <uint64_t> change

# sessions.pxi: opening and ending sessions, and exactly-once requests

cdef enum:
    SESSION_ROW_FIXED = 45   # bytes of a row before the label

cdef enum Admission:
    EXECUTE = 1
    REFUSED = 2   # the reason is in `out`
    ANSWERED = 3  # the command was applied before, and its result is written to `results`

# Decides whether to execute a command of a session now.
cdef int session_admit(StoreState *store, const command *cmd, Outcome *out, sink *results) except -1 nogil
# Retains the encoded result of a numbered command.
cdef int session_retain(StoreState *store, const command *cmd, const uint8_t *result, size_t length) except -1 nogil
cdef int apply_session_open(StoreState *store, const command *cmd, Outcome *out) except -1 nogil
cdef int apply_session_end(StoreState *store, const command *cmd, Outcome *out) except -1 nogil
# Writes the rows of sessions that changed, before a publication.
cdef int sessions_flush(StoreState *store) except -1 nogil
# For a snapshot that is being restored: adds a session from its row. Returns 0 if the row is not valid.
cdef int session_restore(StoreState *store, const item *row) except -1 nogil

# keys.pxi: writing keys and values

# Executes a write as a whole, or refuses it with a status.
cdef int keys_apply(StoreState *store, const command *cmd, Outcome *out) except -1 nogil
# Deletes the keys that are left of the cohorts in a command.
cdef int keys_expire(StoreState *store, const command *cmd, Outcome *out) except -1 nogil
# Deletes the keys of a session that ends.
cdef int keys_end_session(StoreState *store, Session *session) except -1 nogil
# For a snapshot that is being restored: checks a row, and adds it to the keys of its session. Returns 0 if it is not valid.
cdef int key_restore(StoreState *store, const item *row) except -1 nogil

# permits.pxi: the queue of all mutexes, semaphores, read-write locks and elections

cdef enum:
    GRANTS_PER_ENTRY = 2048  # takes some milliseconds; part of store version 2

    WAITING = 2  # states order the queue's rows: holders first
    HELD = 1
    TAKEN_AWAY = 3

    PERMIT_FIXED = 66   # bytes of a row before the reason
    QUEUE_FIXED = 44    # before the holder's value
    ACQUIRED_FIXED = 24 # before the permit's name
    REVOKED_FIXED = 17  # before the reason, then the name
    QUEUE_KEY = 25      # permit, state, token or place in the queue, place in the queue

# A row of PERMITS. Invariants: held <= capacity; idle_since != 0 if and only if there is no holder and no waiter; the first
# waiter needs more than capacity - held, unless the permit is in StoreState.due.
cdef struct Permit:
    uint64_t id          # revision at which the name was defined
    uint64_t idle_since  # revision, 0 while in use
    uint64_t token       # of the latest grant
    uint64_t forced_at   # revision of the latest forced release, or 0
    uint64_t forced_token
    uint64_t forced_ms
    uint32_t capacity
    uint32_t held        # units
    uint32_t holders
    uint32_t waiters
    uint8_t kind
    uint8_t reason_length
    uint8_t reason[255]

# A row of QUEUE: a holder or a waiter.
cdef struct Place:
    uint64_t session
    uint64_t acquisition
    uint64_t token      # revision of the grant, 0 for a waiter
    uint64_t since_ms   # granted, or queued
    uint64_t queued_at  # revision
    uint32_t units

cdef void permit_load(const item *row, Permit *out) noexcept nogil
cdef void place_load(const item *row, Place *out) noexcept nogil
cdef void acquired_key(uint8_t *out, uint64_t session, uint64_t acquisition) noexcept nogil
cdef void queue_key(uint8_t *out, uint64_t permit, uint8_t state, uint64_t first, uint64_t second) noexcept nogil

cdef bint permit_fence(StoreState *store, view name, uint64_t token) noexcept nogil
cdef int permits_apply(StoreState *store, const command *cmd, Outcome *out) except -1 nogil
# Continues grants that earlier entries left. Called once for each entry, after its own operation.
cdef int permits_continue_grants(StoreState *store) except -1 nogil
# Removes all holders and waiters of a session, then grants the next waiters.
cdef int permits_end_session(StoreState *store, Session *session) except -1 nogil
# For a snapshot that is being restored: build the derived tables from PERMITS and QUEUE.
cdef int permit_index_idle(StoreState *store, const item *row) except -1 nogil
cdef int permit_index_due(StoreState *store, const item *row) except -1 nogil  # after all rows of QUEUE
cdef int permit_index_place(StoreState *store, const item *row, uint64_t permit, view name) except -1 nogil

# apply.pxi: from log entries to results, for the thread that applies entries

# Applies the command of the entry at `index`, which must follow the last one, and appends its encoded result to `results`:
#
#     u8 status, u8 flags, u64 revision (= index), u64 number, body
#
# Readers see nothing of it before store_publish. After an exception the node must stop. It is NodeFailed if the command needs a
# newer version of this program; then nothing has changed.
cdef int store_apply(
    StoreState *store, uint64_t index, uint64_t term, const uint8_t *command_bytes, size_t length, sink *results
) except -1 nogil
# An entry without a command: the first one of a new leader.
cdef int store_skip(StoreState *store, uint64_t index, uint64_t term) except -1 nogil
# An entry with a cluster configuration, whose bytes every snapshot contains.
cdef int store_configure(
    StoreState *store, uint64_t index, uint64_t term, const uint8_t *membership, size_t length
) except -1 nogil
# Makes all changes up to the last entry visible to readers.
cdef int store_publish(StoreState *store) except -1 nogil
# Applies and publishes a batch of consecutive entries of any kind. `ends` gets the end of each result in `results`; without a
# command the result is empty. Faster than single entries, because their memory accesses overlap. A long batch is published in
# parts.
cdef int store_apply_batch(
    StoreState *store, uint64_t first_index, const entry *entries, size_t count, sink *results, vector[size_t] *ends
) except -1 nogil
# For a new cluster with the data of an old one: continues at `index`, which the old cluster never reached, so that tokens and
# revisions stay unique. The history is compacted.
cdef int store_rebase(StoreState *store, uint64_t index) except -1 nogil

# watch.pxi: events after a revision

cdef enum WatchSpace:
    WATCH_KEYS = 1
    WATCH_PERMITS = 2

# A watch and its position. Used by the thread that applies entries, and freed by watcher_free.
cdef struct Watcher:
    uint64_t next      # position in the history
    uint64_t after     # only later revisions
    uint64_t complete  # all events up to this revision were collected: a watch can resume here
    uint8_t *start     # first name, followed by the end; part of this allocation
    uint32_t start_length
    uint32_t end_length  # 0: no end
    uint32_t spaces

cdef enum:
    WATCH_COMPACTED = -2

# Watches the names in [start, end) after revision `after`. An empty end means no end.
cdef Watcher *watcher_open(StoreState *store, view start, view end, uint32_t spaces, uint64_t after) except NULL nogil
cdef void watcher_free(Watcher *watcher) noexcept nogil
# Returns up to `most` events, fewer if their rows exceed `bytes_most`. The caller releases the rows. Returns WATCH_COMPACTED if
# the next events are no longer in the history: then the client must read the keys again. After an event that is not
# last_of_revision another one of the same revision follows, so a watch cannot resume there.
cdef int watch_collect(StoreState *store, Watcher *watcher, Event *out, int most, uint64_t bytes_most) noexcept nogil
# The oldest revision from which a watch can resume.
cdef uint64_t watch_first_available(const StoreState *store) noexcept nogil

# snapshot.pxi: the whole state as bytes, and back

# Writes one snapshot. Begun by the thread that applies entries; any thread can read it while more entries are applied.
cdef struct SnapshotWriter:
    forest_hold *hold  # the version that is written
    const tree_version *version
    uint64_t index     # of the last entry in that version
    sink ready         # encoded bytes; the first `taken` of them were returned
    size_t taken
    uint32_t section   # position in the order of the tables
    tree_cursor cursor
    uint64_t written   # bytes that were returned
    uint8_t store_version
    bint done

# Holders and waiters that a permit has according to its row, minus those that were found in QUEUE.
cdef struct Tally:
    const item *row
    uint64_t held
    uint32_t holders
    uint32_t waiters

# Builds a store from the bytes of a snapshot.
cdef struct SnapshotReader:
    StoreState *store  # owned until restore_finish returns it
    sink pending       # bytes of an incomplete row
    uint64_t offset    # of pending[0] in the snapshot
    uint32_t section
    bint begun
    bint done
    uint64_t[10] rows
    item *last         # the row before, retained, because rows must be in order
    unordered_map[uint64_t, Tally] *permits

# Publishes the current state and begins a snapshot of it. Raises Overloaded if too many are open.
cdef SnapshotWriter *snapshot_begin(StoreState *store) except NULL nogil
# Returns up to `capacity` bytes; 0 at the end.
cdef int64_t snapshot_read(SnapshotWriter *writer, uint8_t *out, size_t capacity) except -1 nogil
# The log index of the snapshot.
cdef uint64_t snapshot_index(const SnapshotWriter *writer) noexcept nogil
# Frees the version that the snapshot reads. Any thread may call it at any time.
cdef void snapshot_end(SnapshotWriter *writer) noexcept nogil

cdef SnapshotReader *restore_begin(uint8_t known_version) except NULL nogil
# Raises StorageError if the bytes are damaged, NodeFailed if they need a newer version of this program.
cdef int restore_feed(SnapshotReader *reader, const uint8_t *bytes, size_t length) except -1 nogil
# Returns the store, which the caller owns. Raises StorageError if the snapshot is not complete.
cdef StoreState *restore_finish(SnapshotReader *reader) except NULL nogil
cdef void restore_free(SnapshotReader *reader) noexcept nogil
# Replaces the state of this store by a restored one, for a follower that received a snapshot. Readers see a single change.
# `fresh` must have had no reader. Afterwards it has the old sessions and history, and the caller frees it. The old tables are
# freed in portions when no reader needs them. So neither delays the thread that applies entries.
cdef int store_exchange(StoreState *store, StoreState *fresh) except -1 nogil
# The same, and frees `fresh` in any case.
cdef int store_adopt(StoreState *store, StoreState *fresh) except -1 nogil

# read.pxi: reads as bytes, for remote clients, without the GIL
#
# `version` is pinned by forest_pin or held by a snapshot. Every function appends to `out` and returns 0, or -1 if there is no
# memory; then only this read fails. Numbers are little-endian. A row is u16 and key, u32 and value, u64 create_revision,
# mod_revision, version, session.

cdef int put_row(sink *out, const item *row) noexcept nogil
# u64 revision, u8 whether the key exists, and the row.
cdef int read_key(const tree_version *version, view key, sink *out) noexcept nogil
# u64 revision, u8 whether more keys follow, u32 count, rows. Ends after `limit` rows (0: no limit) or `bytes_most`, but not
# before the first row. With `keys_only` a row is u16 and key.
cdef int read_range(
    const tree_version *version, view start, view end, uint32_t limit, bint keys_only, uint64_t bytes_most, sink *out
) noexcept nogil
# u64 revision, u64 count.
cdef int read_count(const tree_version *version, view start, view end, sink *out) noexcept nogil
# u64 revision, u8 whether the session is open, u64 id, u32 and the row of SESSIONS.
cdef int read_session(const tree_version *version, uint64_t session, sink *out) noexcept nogil
# u64 revision, u8 state: 0 none; HELD or WAITING with u16 and name, u32 and the row of QUEUE; TAKEN_AWAY with u32 and the
# row of REVOKED.
cdef int read_acquisition(
    const tree_version *version, uint64_t session, uint64_t acquisition, sink *out
) noexcept nogil
# u64 revision, u8 whether the permit is defined, u32 and the row of PERMITS, u32 count and u32 and row of QUEUE each:
# holders, then waiters, at most `limit`.
cdef int read_permit(const tree_version *version, view name, uint32_t limit, sink *out) noexcept nogil
# u64 revision, u32 count, the names that have a holder or a waiter, and the name at which to continue (empty: none is left).
cdef int read_permit_names(
    const tree_version *version, view start, view end, uint32_t limit, uint32_t scanned_most, sink *out
) noexcept nogil

# reader.pxi: reads as objects, for any thread of this process

cdef class KeyValue:
    cdef const item *row  # retained
    cdef Py_ssize_t skip  # bytes of the key that are not shown: the namespace

# Takes ownership of the reference to `row`.
cdef KeyValue key_value(const item *row, Py_ssize_t skip)


cdef class Reader:
    cdef forest *trees    # of the store that `owner` keeps alive
    cdef object owner

# Python objects from rows of QUEUE and SESSIONS.
cdef object acquisition_of(const item *row, bytes name)
cdef object session_view(const item *row)

# A reader of a node's store. `owner` must keep the store alive.
cdef Reader reader_new(forest *trees, object owner)

# store.pxi: the Python classes for a store, for tests and tools; a node uses the functions of apply.pxi

cdef class Store:
    cdef StoreState *store          # owned
    cdef cython.pymutex lock        # over everything but reading
    cdef readonly object known_version


cdef class Watch:
    cdef Store owner
    cdef Watcher *watcher           # owned; used under the owner's lock


cdef class Snapshot:
    cdef Store owner                # the forest must outlive the hold
    cdef SnapshotWriter *writer     # owned; NULL when closed
    cdef cython.pymutex lock

# deadlines.pxi: when sessions expire, by the leader's clock. Not replicated: the leader proposes an entry that ends a session.

cdef enum Renewal:
    RENEWED = 0
    UNKNOWN = 1          # there is no such session: it is lost
    EXPIRY_PROPOSED = 2  # too late: the renewal must not be acknowledged

cdef struct Deadline:
    uint64_t at_ms   # on the leader's monotonic clock
    uint32_t ttl_ms
    uint32_t proposed

# Times are milliseconds of the leader's monotonic clock. The heap has them negated, so that the earliest is on top.
cdef struct Deadlines:
    unordered_map[uint64_t, Deadline] *all
    priority_queue[pair[int64_t, uint64_t]] *heap  # a time may be earlier than the deadline, never later
    bint leading

cdef Deadlines *deadlines_new() except NULL nogil
cdef void deadlines_free(Deadlines *deadlines) noexcept nogil
# Call it when this node leads and has applied the first entry of its term. Every session gets its full time to live.
cdef int deadlines_lead(Deadlines *deadlines, StoreState *store, uint64_t now_ms) except -1 nogil
cdef void deadlines_follow(Deadlines *deadlines) noexcept nogil
# Adds and removes the sessions that entries opened or ended. Every node calls it after each batch.
cdef int deadlines_take(Deadlines *deadlines, StoreState *store, uint64_t now_ms) except -1 nogil
# A renewal may be acknowledged if this returns RENEWED and a majority has confirmed the leader since. `now_ms`: when it
# arrived.
cdef int deadlines_renew(Deadlines *deadlines, uint64_t session, uint64_t now_ms) noexcept nogil
# Returns up to `most` expired sessions, each one once. From then on their renewals are refused. After a pause of the loop,
# process the renewals that wait before this call.
cdef int deadlines_due(Deadlines *deadlines, uint64_t now_ms, uint64_t *sessions, int most) except -1 nogil
# The proposal to end the session was refused, so it is due again.
cdef int deadlines_retry(Deadlines *deadlines, uint64_t session) except -1 nogil
# The earliest time at which a session may expire, or 0.
cdef uint64_t deadlines_next(const Deadlines *deadlines) noexcept nogil

# ages.pxi: how long ago revisions were written. Not replicated either.

# A revision, and a time in milliseconds, which may be before the clock began. Both ascend in a vector of checkpoints.
ctypedef pair[uint64_t, int64_t] Checkpoint

cdef enum:
    CHECKPOINT_BYTES = 16  # encoded: u64 revision, u64 age in milliseconds

# The entry with this index is committed by now. Round the time up.
cdef int ages_record(vector[Checkpoint] *ages, uint64_t index, int64_t now_ms) except -1 nogil
# Appends the checkpoints. Round the time down.
cdef int ages_encode(const vector[Checkpoint] *ages, int64_t now_ms, vector[uint8_t] *out) except -1 nogil
# Adds encoded checkpoints, unless they are out of order. Returns whether a revision has become older. Round the time up.
cdef int ages_merge(vector[Checkpoint] *ages, const uint8_t *encoded, size_t length, int64_t now_ms) except -1 nogil
# Like the reads of read.pxi: u64 revision, u32 count, and for the first `limit` keys u16 and key, u64 ttl_ms (0: none), left_ms.
cdef int read_expiries(
    const StoreState *store, const tree_version *version, view start, view end, uint32_t limit, const vector[Checkpoint] *ages,
    int64_t now_ms, sink *out
) noexcept nogil

# stamps.pxi: the leader's time in a take.

# Fills in the stamp of an encoded take. `leadership` is not 0, and names the clock of `now_us`.
cdef void stamp_take(
    const StoreState *store, const vector[Checkpoint] *ages, uint64_t leadership, uint64_t now_us, uint8_t *take, size_t length
) noexcept nogil

# key_deadlines.pxi: when keys expire, by the leader's clock. Not replicated either.

ctypedef pair[int64_t, Cohort] KeyTimer  # the time is negated, so that the earliest is on top of a heap

# The heaps are deques, because a vector would copy millions of timers at once when it grows.
cdef cppclass KeyTimers:
    deque[KeyTimer] running
    deque[KeyTimer] unchecked  # they return to `running` unless they are obsolete
    Cohort unread              # all cohorts before this one have had their timer started

# Whether key_timers_update() has something to do.
cdef bint key_timers_are_behind(KeyTimers *timers, const StoreState *store) noexcept nogil
cdef int key_timers_update(
    KeyTimers *timers, const StoreState *store, const vector[Checkpoint] *ages, uint64_t now_ms
) except -1 nogil
# Appends as many expired cohorts as one entry should delete, each one once.
cdef int key_timers_due(KeyTimers *timers, const StoreState *store, uint64_t now_ms, vector[Cohort] *due) except -1 nogil
# The proposal to delete these cohorts was refused, so they are due again.
cdef int key_timers_retry(KeyTimers *timers, uint64_t now_ms, const vector[Cohort] *due) except -1 nogil
# The earliest time at which a key may expire, or 0.
cdef uint64_t key_timers_next(KeyTimers *timers) noexcept nogil
# Call it whenever the leader changes, or revisions turn out to be older.
cdef void key_timers_clear(KeyTimers *timers) noexcept nogil
