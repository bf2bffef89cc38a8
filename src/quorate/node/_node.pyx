# distutils: language = c++
# distutils: sources = csrc/address.c csrc/buffer.c csrc/command.c csrc/crc32c.c csrc/forest.c csrc/fork_delay.c csrc/frame.c csrc/identity.c csrc/lookup.c csrc/mailbox.c csrc/net.c csrc/poller.c csrc/pool.c csrc/process.c csrc/request.c csrc/rights.c csrc/secret.c csrc/tls.c csrc/tree.c csrc/xxh3.c
"""A cluster member: one module, made of the files below. Start reading at native/loop.pxi.

``_node.pxd`` has the state. One native thread owns it and runs the loop. It never takes the GIL while the node works, and never
waits for a disk. Nothing here depends on how clients use their sessions.
"""

import errno as errno_names
import os
import secrets
import weakref
from threading import get_ident

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_CheckSignals
from cython.operator cimport dereference, postincrement, preincrement
from libc.errno cimport EACCES, EAGAIN, EBADMSG, EINVAL, EMFILE, ENFILE, ENOBUFS, ENOENT, ENOMEM
from libc.stdio cimport snprintf
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy, memset, strlen
from libcpp.utility cimport move, pair
from posix.fcntl cimport O_CREAT, O_RDWR, O_TRUNC, O_WRONLY
from posix.unistd cimport usleep

from quorate._csrc cimport *
from quorate.engine._fingerprints cimport fingerprint_of, foundings_differ, is_far_younger, origin_part
from quorate.node._csrc cimport *
from quorate.raft._raft cimport (
    Raft,
    RaftLog,
    base_for_peers,
    broken_invariant,
    broken_log_invariant,
    configuration_decode,
    configuration_encode,
    contains,
    endpoint_of,
    has_turn,
    history_for_snapshot,
    incarnation_of,
    is_member,
    is_voter,
    log_append,
    log_append_configuration,
    log_at,
    log_configuration,
    log_matches,
    log_term,
    message_decode,
    message_encode,
    missing_entries,
    raft_step,
    tail_base,
)
from quorate.raft._types cimport (
    ACCEPTED,
    ADD_LEARNER,
    ADD_VOTER,
    APPEND_ENTRIES,
    APPLIED,
    CHANGE_IN_FLIGHT,
    COMPACT,
    DISK_STALLED,
    FETCHED,
    FORGET_LEADER,
    FORWARDED,
    FORWARD_PROPOSAL,
    FORWARD_READ,
    FORWARD_PROPOSAL_RESPONSE,
    HEARTBEAT,
    INSTALL_SNAPSHOT,
    INSTALL_SNAPSHOT_RESPONSE,
    LEADER,
    LEADER_CHANGED,
    LEADER_CONNECTION_CLOSED,
    MOVE_MEMBER,
    NOT_LEADER,
    NO_COMMIT_IN_TERM,
    NO_LEADER,
    NO_ROOM,
    OVERLOADED,
    PERSISTED,
    PROPOSE,
    PROPOSE_CHANGE,
    READ_INDEX,
    RECEIVE,
    REMOVE_MEMBER,
    REPLICATE,
    REQUEST_VOTE,
    SNAPSHOT_FAILED,
    SNAPSHOT_PERSISTED,
    STALLED,
    TICK,
    TRANSFERRING,
    TRANSFER_LEADERSHIP,
    UNREACHABLE,
    Configuration,
    Progress,
    ReadResult,
    SnapshotChunk,
    Span,
    Update,
)
from quorate.storage._csrc cimport crc32c, histogram_add, histogram_quantile, record_size, snapshot_head
from quorate.storage._storage cimport (
    Completion,
    EntryRange,
    Faults,
    HardState as LogHardState,
    Log,
    Pieces,
    SUBMIT_BASE,
    SUBMIT_NOTHING,
    SUBMIT_RESET,
    Submission,
    WAL_ACCEPTED,
    WAL_BUSY,
    WAL_FULL,
    WAL_INVALID,
    WalStats,
    discard_file,
    io_close,
    io_fsync,
    io_open,
    io_rename,
    io_sync_directory,
    io_unlink,
    io_write_bytes,
    open_for_discard,
    pacer_begin,
    pacer_is_unused,
    pacer_wait,
    reader_free,
    reader_new as file_reader_new,
    reader_open,
    reader_prove,
    reader_read,
    snapshot_file,
    snapshot_remove,
    table_of,
    wal_fetch,
    wal_file_bytes,
    wal_hurry,
    wal_keep_after,
    wal_loss,
    wal_state,
    wal_stats,
    wal_submission_max,
    wal_submit,
    wal_set_reporter,
    wal_cork,
    wal_watch,
    wal_watch_snapshot,
    writer_append,
    writer_begin,
    writer_free,
    writer_new,
    writer_publish,
    writer_seal,
    writer_set_path,
)
from quorate.store._csrc cimport (
    COMMAND_HEAD,
    COMMAND_VERSION,
    END_EXPIRED,
    END_PROCESS_EXIT,
    OPERATION_COMPACT_HISTORY,
    OPERATION_EXPIRE_KEYS,
    OPERATION_SESSION_END,
    OPERATION_SESSION_OPEN,
    OPERATION_SET_VERSION,
    STORE_VERSION,
    STORE_VERSION_AUTOMATIC,
    STORE_VERSION_COMMON,
    STORE_VERSION_TTL,
    RESULT_HEAD,
    RESULT_NUMBER,
    command,
    command_admit,
    command_frees,
    command_parts,
    command_ttl_version,
    forest_bytes,
    forest_count,
    forest_drop,
    forest_free_holds,
    forest_get,
    forest_held,
    forest_held_bytes,
    forest_keep,
    forest_pin,
    forest_reclaim,
    forest_unpin,
    item,
    item_cost,
    item_key,
    tree_compare,
    tree_count,
    tree_node,
    tree_version,
    view,
)
from quorate.store._store cimport (
    CHECKPOINT_BYTES,
    EXPIRING,
    KEYS,
    Client as StoreClient,
    Cohort,
    EVENT_GRANT,
    Event as StoreEvent,
    History,
    LIMIT as STATUS_LIMIT,
    LIMITS_END,
    LIMIT_SESSIONS,
    LIMIT_VALUE_BYTES,
    RENEWED,
    Session,
    SessionChange,
    WAITING,
    WATCH_KEYS,
    WATCH_PERMITS,
    ages_encode,
    ages_merge,
    ages_record,
    applied_revision,
    client_of_label,
    deadlines_due,
    deadlines_follow,
    deadlines_free,
    deadlines_lead,
    deadlines_new,
    deadlines_next,
    deadlines_renew,
    deadlines_retry,
    deadlines_take,
    has_origin,
    key_timers_are_behind,
    key_timers_clear,
    key_timers_due,
    key_timers_next,
    key_timers_retry,
    key_timers_update,
    put_row,
    read_acquisition,
    read_expiries,
    read_key,
    read_permit,
    read_permit_names,
    read_range,
    read_session,
    reader_new,
    restore_begin,
    restore_feed,
    restore_finish,
    restore_free,
    session_of,
    snapshot_begin,
    snapshot_end,
    snapshot_index,
    snapshot_read,
    store_apply_batch,
    store_exchange,
    store_free,
    store_new,
    store_tidy,
    watch_first_available,
    watch_start,
    write_largest_clients,
)

from quorate._process.system import is_in_memory
from quorate.engine.messages import decode_status
from quorate.errors import (
    InvalidArgument,
    InvariantBroken,
    LimitExceeded,
    NodeFailed,
    NoQuorum,
    NotHappened,
    StorageError,
)
from quorate.node import predecessor
from quorate.node.cluster.membership import Membership
from quorate.node.reports.rollbacks import outvoted_error
from quorate.raft._raft import decode_configuration
from quorate.storage import layout

# The path of a command
#
#     client           accept_client ─► decode_frames ─► receive_request       clients.pxi
#     this process     NodeRun.propose ─► Requests.inbox                       node.pxi
#     both             take_requests ─► submit_batch ─► loop_step              proposals.pxi, loop.pxi
#     disk, network    write_update, send_messages                             side by side
#     durable          writes_completed ─► loop_step                           disk.pxi
#     committed        apply_entries ─► answer_with                            apply.pxi, answers.pxi

# The files are layers: each one uses only those above it in this list. These three functions are the exceptions. Any
# part may pass an event to the core, whose update then reaches all parts again.
#
#     upward: loop_step           pass an event to the core, and carry out its update
#     upward: send_messages       the messages that waited for a write
#     upward: skip_to_snapshot    the requests and waiters that an installed snapshot has overtaken

include "native/base/payload.pxi"                # numbers and texts in frames
include "native/base/loop_state.pxi"             # ids, failures, and events for later
include "native/base/answers.pxi"                # outcomes and results of requests
include "native/base/bulletin.pxi"               # what the node's Python code tells others, and what they tell it
include "native/base/disk.pxi"                   # writes that wait for the log
include "native/base/latency.pxi"                # histograms of commits, syncs, and the lateness of the loop
include "native/base/processes.pxi"              # sessions end when their process exits

include "native/transport/resolver.pxi"          # finding the address of a member
include "native/transport/connections.pxi"       # slots for the connections of members
include "native/transport/outgoing.pxi"          # connecting to members, and sending
include "native/transport/bursts.pxi"            # what a leader sends at once, and what may wait for a moment
include "native/transport/split_brain.pxi"       # two clusters with the same id stay apart
include "native/transport/old_members.pxi"       # members of releases that are no longer supported
include "native/transport/handshake.pxi"         # the first frames of a connection, and proofs of a new secret
include "native/transport/incoming.pxi"          # receiving from members

include "native/sessions/session_expiry.pxi"     # renewals, and the end of sessions that are too late

include "native/snapshots/notes.pxi"             # small files beside the log and the snapshots
include "native/snapshots/snapshot_files.pxi"    # the two threads that write and read snapshots
include "native/snapshots/schedule.pxi"          # when a snapshot is due, how urgent it is, and what the log keeps
include "native/snapshots/snapshots.pxi"         # making, sending and installing snapshots
include "native/snapshots/rollbacks.pxi"         # a disk of the cluster went back in time

include "native/clients/status.pxi"              # status and statistics
include "native/clients/topology.pxi"            # the message that names the leader and the members
include "native/clients/client_slots.pxi"        # slots for the connections of clients
include "native/clients/large_writes.pxi"        # a client with large values leaves time for others
include "native/clients/client_output.pxi"       # answers to clients, and the memory of unread ones
include "native/clients/rights.pxi"              # what a client may do
include "native/clients/clients.pxi"             # accepting clients, and receiving their requests
include "native/clients/backups.pxi"             # a snapshot that a client reads piece by piece
include "native/clients/client_digests.pxi"      # the hash of such a snapshot, at an index that the client chooses
include "native/clients/withdrawal.pxi"          # what a node still does after it has left its cluster

include "native/members/members.pxi"             # the members, according to the configuration in the log
include "native/members/store_version.pxi"       # upgrades of the replicated store
include "native/members/founding.pxi"            # the first command of a new cluster
include "native/members/member_changes.pxi"      # membership changes and leadership transfers
include "native/members/speeds.pxi"              # how fast the voters are, while the leader is slow

include "native/ttl/key_ages.pxi"                # how a time to live goes on over elections and restarts
include "native/ttl/key_expiry.pxi"              # the end of keys whose time to live has passed
include "native/ttl/stamps.pxi"                  # the leader's time in the commands of rate limiters
include "native/ttl/first_use.pxi"               # the first write with a time to live raises the store version

include "native/requests/member_requests.pxi"    # how requests about members reach the leader
include "native/requests/waiters.pxi"            # requests that wait until the store changes
include "native/requests/watched_ranges.pxi"     # which changes in the history belong to watched keys
include "native/requests/counts.pxi"             # counts of large ranges, spread over turns
include "native/requests/queries.pxi"            # reads, watches and status, answered from the store
include "native/requests/confirmation.pxi"       # when a leader last confirmed the copy of the store
include "native/requests/proposals.pxi"          # from requests to log entries
include "native/requests/apply.pxi"              # from committed entries to the store, and to answers

include "native/loop.pxi"                        # one turn: wait, receive, step, write, send, apply, answer
include "native/node.pxi"                        # the Python class for a node
