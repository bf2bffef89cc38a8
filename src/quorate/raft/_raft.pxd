"""The native interface of the protocol, for the files of this package and for other packages.

The structs are in ``_types.pxd``. The functions are listed by file, in the order in which ``_raft.pyx`` includes the files.
"""

from cython.operator cimport dereference, postincrement
from libc.stdint cimport uint32_t, uint64_t, uint8_t
from libcpp.map cimport map as ordered_map
from libcpp.string cimport string
from libcpp.vector cimport vector
from quorate._csrc cimport (
    ENTRY_BYTES_MAX, ENTRY_COMMAND, ENTRY_CONFIGURATION, ENTRY_KINDS, ENTRY_NOOP, MEMBERS_MAX, MEMBER_PLACE_MAX,
    MESSAGE_ENTRIES_MAX, buffer, buffer_from, buffer_new, buffer_release, buffer_retain, entries_release, entry,
    entry_bytes, entry_release, entry_retained, entry_slab, load_le16, load_le64, slab_close, slab_fill, slab_has_room,
    slab_open, store_le16, store_le64,
)
from quorate.raft._types cimport (
    ACCEPTED, ACK_BEFORE_PERSIST, ADD_LEARNER, ADD_VOTER, APPEND_ENTRIES, APPEND_ENTRIES_RESPONSE,
    APPEND_WITHOUT_PREV_CHECK, APPLIED, CAMPAIGN, CANDIDATE, CHANGE_BEFORE_COMMIT, CHANGE_IN_FLIGHT, CHANGE_TYPES,
    CHECK_QUORUM_NEVER, COMMIT_BEYOND_MATCH, COMMIT_OLDER_TERM, COMMIT_RESTORED_ENTRIES, COMPACT, CONFIG_NOT_UNDONE,
    COUNT_REPLY_TWICE, DISK_STALLED, EVENT_TYPES, FETCHED, FOLLOWER, FORGET_LEADER, FORWARDED, FORWARD_PROPOSAL,
    FORWARD_PROPOSAL_RESPONSE, FORWARD_READ, FORWARD_READ_RESPONSE, HEARTBEAT, HEARTBEAT_RESPONSE, HISTORY_AGREES,
    HISTORY_DIFFERS, HISTORY_NOT_COMPARED, HISTORY_NOT_TRUNCATED, HISTORY_OUTVOTED, HISTORY_UNKNOWN,
    HISTORY_WITHOUT_MARKS, INSTALL_SNAPSHOT, INSTALL_SNAPSHOT_RESPONSE, INVALID, JOINT_AUTO, JOINT_LEAVE, JOINT_MODES,
    JOINT_NEEDS_ONE_MAJORITY, LEADER, LEADER_APPENDS_OVER, LEADER_CHANGED, LEADER_CONNECTION_CLOSED,
    LEADER_COUNTS_UNPERSISTED, LEARNER_COUNTS_IN_QUORUM, LEASE_IGNORES_PAUSE, LEASE_IGNORES_VOTE_PROMISE, LOG_BLOCK,
    MESSAGE_TYPES, MOVE_MEMBER, NOT_LEADER, NOT_VOTER, NO_COMMIT_IN_TERM, NO_LEADER, NO_ROOM, OVERLOADED, PERSISTED,
    PERSISTED_BY_INDEX_ALONE, PRE_CANDIDATE, PRE_VOTE_BUMPS_TERM, PROBE, PROBE_WITHOUT_CHECKSUM, PROPOSE,
    PROPOSE_CHANGE, QUORATE_BUILD_NAME, QUORATE_MUTATION, READ_BEFORE_COMMIT, READ_INDEX, READ_TOKEN_REUSED,
    READ_WITHOUT_QUORUM, RECEIVE, REJECTIONS, REJECT_EVENT, REJECT_GROUP, REJECT_INCARNATION, REJECT_INDEX,
    REJECT_LIMIT, REJECT_RECEIVER, REJECT_SENDER, REJECT_SNAPSHOT, REJECT_STALE, REJECT_TERM, REJECT_TYPE,
    REMOVED_LEADER_STAYS, REMOVE_MEMBER, REPLICATE, REQUEST_VOTE, REQUEST_VOTE_RESPONSE, ROLLBACK_NOT_REPAIRED,
    SNAPSHOT, SNAPSHOT_FAILED, SNAPSHOT_KEEPS_CONFLICT, SNAPSHOT_PERSISTED, SNAPSHOT_WITHOUT_CONFIGURATION,
    SNAPSHOT_WITHOUT_HISTORY, STALLED, STATUSES, TERM_NOT_PERSISTED, TICK, TIMEOUT_NOW, TRANSFERRING,
    TRANSFER_LEADERSHIP, TRUNCATE_ON_DUPLICATE, TWO_CHANGES_IN_FLIGHT, UNREACHABLE, VERDICT_OF_OLD_VOTERS,
    VERDICT_WITHOUT_MAJORITY, VOTE_IGNORES_ROLLBACK, VOTE_NOT_PERSISTED, VOTE_STALE_LOG, VOTE_TWICE, Change,
    Configuration, Core, EntryRef, Fetch, ForwardedRead, HardState, History, Inflight, Log, PendingRead, PendingWrite,
    Progress, ProposalResult, ReadResult, Round, Settings, SnapshotChunk, Span, entry_pointer, quorate_enter,
    quorate_leave,
)
# Message, Event and Update without "Native" are the Python classes below.
from quorate.raft._types cimport Event as NativeEvent, Message as NativeMessage, Update as NativeUpdate

# log.pxi: entries by index, in blocks, with the configurations among them.

cdef inline entry *log_at(Log *log, uint64_t index) noexcept nogil:
    """Return the entry at ``index``, which must be in memory."""
    cdef uint64_t slot = index - log.base
    return log.blocks[slot // LOG_BLOCK] + slot % LOG_BLOCK


cdef inline uint64_t log_first(const Log *log) noexcept nogil:
    """Return the index of the first entry in memory."""
    return log.evicted_index + 1


cdef inline uint64_t log_length(const Log *log) noexcept nogil:
    return log.last_index - log.snapshot_index


cdef bint log_term(Log *log, uint64_t index, uint64_t *term) noexcept nogil
cdef bint log_matches(Log *log, uint64_t index, uint64_t term) noexcept nogil
cdef uint64_t log_conflict_by_term(Log *log, uint64_t index, uint64_t term) noexcept nogil
cdef int log_append(Log *log, const entry *new_entry) except -1 nogil
cdef int log_append_configuration(Log *log, uint64_t index, const Configuration *configuration) except -1 nogil
cdef void log_truncate(Log *log, uint64_t index) noexcept nogil
cdef int log_compact(Log *log, uint64_t index) except -1 nogil
cdef int log_reset(
    Log *log, uint64_t index, uint64_t term, uint64_t configuration_index, const Configuration *configuration
) except -1 nogil
cdef void log_reclaim(Log *log, uint64_t entries_max) noexcept nogil
cdef void log_clear(Log *log) noexcept nogil
cdef Configuration *log_configuration(Log *log, uint64_t index, uint64_t *at) noexcept nogil
cdef object entry_object(uint64_t index, const entry *source)
cdef int entry_from_data(object data, uint64_t term, unsigned int kind, EntryRef *result) except -1
cdef list log_entries(Log *log, uint64_t lo, uint64_t hi)
cdef int log_check(Log *log, uint64_t index, bint with_snapshot) except -1


cdef class RaftLog:
    cdef Log log
    cdef entry_slab slab
    cdef vector[Span] evicted_spans  # the history of the entries that evict_applied() has freed
    cdef bint owned_by_raft
    cdef uint32_t busy
    cdef int enter(self) except -1
    cdef int check_change(self, uint64_t term) except -1
    cdef int append_one(self, uint64_t term, object data, unsigned int kind) except -1
    cdef int check_kind(self, entry *new_entry, unsigned int kind) except -1
    cdef int evict_applied(self, uint64_t applied) except -1
    cdef int append_all(self, uint64_t term, list items) except -1

# configuration.pxi: the members, changes of them, and their byte form in the log.

cdef bint contains(const vector[uint64_t] *ids, uint64_t id) noexcept nogil
cdef bint is_voter(const Configuration *configuration, uint64_t id) noexcept nogil
cdef bint is_member(const Configuration *configuration, uint64_t id) noexcept nogil
cdef uint64_t incarnation_of(const Configuration *configuration, uint64_t id) noexcept nogil
cdef int bind_incarnation(Configuration *configuration, uint64_t id, uint64_t incarnation) except -1 nogil
cdef const string *endpoint_of(const Configuration *configuration, uint64_t id) noexcept nogil
cdef int set_endpoint(Configuration *configuration, uint64_t id, const string &endpoint) except -1 nogil
cdef bint configuration_valid(const Configuration *configuration) noexcept nogil
cdef int configuration_change(
    const Configuration *current, const vector[Change] *changes, int mode, Configuration *result
) except -1 nogil
cdef size_t configuration_size(const Configuration *configuration) noexcept nogil
cdef void configuration_write(const Configuration *configuration, uint8_t *at) noexcept nogil
cdef int configuration_encode(const Configuration *configuration, EntryRef *result) except -1 nogil
cdef Py_ssize_t configuration_decode(const uint8_t *at, size_t length, Configuration *result) except -2 nogil
cdef object configuration_object(uint64_t index, const Configuration *configuration)
cdef int configuration_from_object(object source, Configuration *result) except -1

# history.pxi: which leadership wrote which entries.

cdef int history_for_snapshot(Core *core, uint64_t index, vector[uint8_t] *out) except -1 nogil

# core.pxi: functions that every part of the protocol uses: sending, quorums, appending, and the end of a step.

# A value that each voter has and that a majority must reach.
cdef enum Quantity:
    MATCH = 0    # last entry that is durable there
    ROUND = 1    # newest heartbeat round that it answered
    CONTACT = 2  # time of its last answer
    ROOM = 3     # 1 if its disk has space

cdef enum Tally:
    TALLY_OPEN = 0
    TALLY_WON = 1
    TALLY_LOST = 2


cdef inline Configuration *configuration_of(Core *core) noexcept nogil:
    """Return the configuration in force: the newest in the log, committed or not (Raft §6)."""
    return &core.log.configurations.back().second


cdef uint64_t random_below(Core *core, uint64_t bound) noexcept nogil
cdef void reset_election_deadline(Core *core) noexcept nogil
cdef NativeMessage *send(Core *core, NativeUpdate *update, uint8_t type, uint64_t receiver, bint after) except NULL nogil
cdef Progress *progress_of(Core *core, uint64_t id) noexcept nogil
cdef uint64_t majority_value(Core *core, Quantity quantity) noexcept nogil
cdef Tally tally_votes(Core *core) noexcept nogil
cdef int append_entry(Core *core, EntryRef *ref) except -1 nogil
cdef int adopt_configuration(Core *core) except -1 nogil
cdef int truncate_conflict(Core *core, uint64_t index) except -1 nogil
cdef bint disk_is_slow(Core *core) noexcept nogil
cdef bint vote_promised(Core *core) noexcept nogil
cdef int answer_proposal(
    Core *core, NativeUpdate *update, uint64_t id, uint8_t status, uint64_t index
) except -1 nogil
cdef bint is_electable(Core *core) noexcept nogil
cdef uint64_t next_deadline(Core *core) noexcept nogil
cdef int finish_update(Core *core, NativeUpdate *update) except -1 nogil

# roles.pxi: becoming a follower, which any part of the protocol may have to do.

cdef int become_follower(Core *core, NativeUpdate *update, uint64_t term, uint64_t leader) except -1 nogil
cdef int on_leader_contact(Core *core, NativeUpdate *update, uint64_t leader) except -1 nogil

# reads.pxi: linearizable reads without a log entry.

cdef int on_read_index(Core *core, NativeUpdate *update, uint64_t id, uint64_t requester, bint bypass_lease) except -1 nogil
cdef int forward_read(Core *core, NativeUpdate *update, uint64_t id) except -1 nogil
cdef int on_forward_read_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int assign_read_indexes(Core *core, NativeUpdate *update) except -1 nogil
cdef int advance_confirmed_round(Core *core, NativeUpdate *update) except -1 nogil
cdef int fail_pending_reads(Core *core, NativeUpdate *update, uint8_t status) except -1 nogil
cdef int fail_forwarded_reads(Core *core, NativeUpdate *update, uint8_t status, bint expired_only) except -1 nogil

# rollbacks.pxi: disks that go back in time.

cdef uint64_t missing_entries(Core *core) noexcept nogil

# replication.pxi: AppendEntries and heartbeats on both sides, and the commit index.

cdef int send_appends(Core *core, NativeUpdate *update) except -1 nogil
cdef int broadcast_heartbeat(Core *core, NativeUpdate *update) except -1 nogil
cdef int advance_commit_index(Core *core, NativeUpdate *update) except -1 nogil
cdef int advance_configuration(Core *core, NativeUpdate *update) except -1 nogil
cdef int accept_append(
    Core *core, NativeUpdate *update, const NativeMessage *message, uint64_t match_index
) except -1 nogil
cdef int on_append_entries(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_append_entries_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_heartbeat(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_heartbeat_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_persisted(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil
cdef int on_applied(Core *core, const NativeEvent *event) except -1 nogil
cdef int on_unreachable(Core *core, const NativeEvent *event) except -1 nogil

# snapshots.pxi: sending a snapshot in chunks, receiving one, and compacting the log.

cdef bint is_recently_active(Core *core, const Progress *peer) noexcept nogil
cdef int start_snapshot(Core *core, NativeUpdate *update, uint64_t id, Progress *peer) except -1 nogil
cdef int send_chunk(Core *core, NativeUpdate *update, uint64_t id, Progress *peer) except -1 nogil
cdef int on_install_snapshot(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_install_snapshot_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_snapshot_persisted(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil
cdef int on_snapshot_failed(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil
cdef int on_compact(Core *core, const NativeEvent *event) except -1 nogil
cdef uint64_t tail_base(Core *core, uint64_t index) noexcept nogil
cdef uint64_t base_for_peers(Core *core) noexcept nogil
cdef void pass_turn(Core *core) noexcept nogil
cdef bint has_turn(Core *core) noexcept nogil

# election.pxi: elections and transfers of leadership.

cdef int campaign(Core *core, NativeUpdate *update, bint pre_vote, bint transfer) except -1 nogil
cdef int on_tick(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_request_vote(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_request_vote_response(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef bint has_live_leader(Core *core, bint pre_vote) noexcept nogil
cdef int maybe_send_timeout_now(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_timeout_now(Core *core, NativeUpdate *update, const NativeMessage *message) except -1 nogil
cdef int on_transfer_leadership(Core *core, NativeUpdate *update, const NativeEvent *event) except -1 nogil
cdef int on_vote_durable(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_campaign(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_forget_leader(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_leader_connection_closed(Core *core, NativeUpdate *update) except -1 nogil
cdef int on_disk_stalled(Core *core, NativeUpdate *update, int mode) except -1 nogil

# invariants.pxi: checks after every step. They return NULL, or which invariant is violated.

cdef const char *broken_log_invariant(Core *core) noexcept nogil
cdef const char *broken_invariant(Core *core) noexcept nogil

# step.pxi: one step of the protocol, for native callers.

cdef int raft_step(Core *core, const NativeEvent *event, NativeUpdate *update) except -1 nogil

# messages.pxi: the Python class for messages between nodes.

cdef class Message:
    cdef NativeMessage native
    cdef object field(self, int code)
    cdef int set_field(self, int code, object value) except -1


cdef Message message_from(NativeMessage *source)
cdef int fill_entries(object source, vector[EntryRef] *entries) except -1
cdef list list_entries(uint64_t first_index, const vector[EntryRef] *entries)

# events.pxi: the Python classes for the input of a step.

cdef class Event:
    cdef NativeEvent native
    cdef readonly object message

# update.pxi: the Python class for the output of a step.

cdef class Update:
    cdef NativeUpdate native
    cdef object cached_messages
    cdef object cached_after
    cdef tuple as_tuple(self)

# codec.pxi: the byte form of messages. Python calls encode() and decode().

cdef int message_encode(const NativeMessage *message, vector[uint8_t] *out) except -1 nogil
cdef Py_ssize_t message_decode(buffer *owner, uint32_t offset, uint32_t length, NativeMessage *message) except -2 nogil

# raft.pxi: the Python class for a node.

cdef class Raft:
    cdef Core *core
    cdef uint32_t busy
    cdef readonly object config
    cdef object failure
    cdef int enter(self) except -1
    cdef int fail(self, object event) except -1
    cdef object copy_state(self)


cdef class LogView:
    cdef Raft raft
