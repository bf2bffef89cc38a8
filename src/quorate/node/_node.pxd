"""The state of a running node. The functions that change it are in the files that ``_node.pyx`` includes.

The thread of the loop owns everything here, unless a comment says otherwise. Every field starts as zeros: ``new`` and
``zeroed`` see to that. Where another value is the right start, the function that makes the object sets it. Times are
microseconds of clock_microseconds(), unless a name says otherwise.
"""

from libc.stdint cimport int32_t, int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.deque cimport deque
from libcpp.list cimport list as linked_list
from libcpp.map cimport map as ordered_map
from libcpp.map cimport multimap
from libcpp.set cimport set as ordered_set
from libcpp.string cimport string
from libcpp.unordered_map cimport unordered_map
from libcpp.utility cimport pair
from libcpp.vector cimport vector

from quorate.engine._engine cimport *
from quorate.raft._types cimport Change, Core, EntryRef, Event, Fetch, HardState, Message
from quorate.storage._csrc cimport histogram
from quorate.storage._storage cimport Bookmark, FaultTable, Pacer, Reader as FileReader, Wal, Writer as FileWriter
from quorate.store._csrc cimport forest_hold, view
from quorate.store._store cimport Checkpoint, Deadlines, KeyTimers, SnapshotReader, SnapshotWriter, StoreState

cdef extern from *:
    """
    template <class T> static inline T zeroed() { return T(); }
    """
    T zeroed[T]() noexcept nogil

# Arrays need constants that the compiler knows.
cdef extern from "base.h" nogil:
    enum:
        FOLLOWERS_MAX "MEMBERS_MAX"

# What the poller reports, in the lower half of a token. The upper half is the generation of a slot, or the handle of a process.
cdef enum:
    TOKEN_DISK = 1
    TOKEN_LISTENER = 2           # + which one
    TOKEN_PROCESS = 8
    TOKEN_SLOTS = 16             # + the slot of a connection in Peers.connections
    TOKEN_CLIENTS = 0x80000000   # + the slot of a client

# transport/: connections between members

cdef enum: # ConnectionState
    SLOT_FREE = 0
    CONNECTING = 1  # outgoing: the system's handshake is in progress
    GREETING = 2    # a hello is awaited: outgoing the answer to ours, incoming the first frame
    OPEN = 3
    ARRIVED = 4     # it sent the hello of a client, which is not decoded yet

# A connection to a member or to a client: what was received and is not decoded, and what is to be sent.
cdef enum: # Urgency, of the output of a connection (bursts.pxi)
    URGENCY_NEWS = 0      # only a new commit index
    URGENCY_MAJORITY = 1  # entries or a heartbeat, which a majority has to answer
    URGENCY_NOW = 2

cdef cppclass Connection(Stream):
    uint8_t urgency       # Urgency: the highest of the output that is queued
    uint8_t state         # ConnectionState
    cbool incoming
    cbool owes_origin     # the member's next frame must have the origin of this cluster
    uint64_t fingerprint  # of the member's founding, as in its hello
    uint64_t ask_release_at  # when old_members.pxi asks the member next; 0: its release is supported
    uint32_t generation   # of the slot, so that an event for its previous connection is not confused with one of this
    uint64_t peer         # id of the member; 0: an incoming connection that is not identified
    uint64_t deadline     # the current handshake, frame or output must be complete by then; 0: nothing is in progress
    buffer *chunk         # received bytes; decoded entries may share it
    uint32_t begin        # [begin, end) of the chunk is not decoded yet
    uint32_t end
    uint32_t need         # size of the frame that has begun, as far as it is known
    uint64_t proof_due    # its key was replaced: it ends then unless the other side proves the new one; 0: its key is valid

# Another node, and where it may be found.
cdef cppclass Peer:
    uint64_t id
    cbool is_member               # of a configuration that is or may be in force; else it is forgotten after a while
    uint64_t forget_at            # it was removed, and is forgotten then; 0: it was not removed
    int outgoing                  # slots of the connections to it and from it, or -1
    int incoming
    uint64_t retry_at
    uint64_t backoff
    uint64_t incarnation          # as in its last hello
    uint64_t birth                # of the process that opened its last connection to this node
    uint64_t returned_at          # its first hello since this node lost an open connection to it; 0: none yet
    uint64_t bound_incarnation    # the only one that its id may have; 0: not bound yet
    uint8_t refusal_sent          # why this node refused its last hello: a Refusal, or 0
    uint64_t foreign_incarnation  # of a node of another cluster with the same name; 0: none was met
    uint64_t proven_incarnation   # the last one that has sent the origin of this cluster
    uint8_t refusal_received      # why it refused ours
    uint64_t refusal_index        # index of the configuration by which it refused
    string endpoint               # name and address, as in its last hello
    uint64_t asked_at             # when it was first asked something that it has not answered; 0: nothing
    uint8_t store_version         # the newest one that it supports, as it said on this connection; 0: not known
    cbool predates_foundings      # its last hello was of a release that cannot apply a founding
    cbool version_asked           # that question is not answered yet
    string name                   # as in the configuration: only a node with this name can accept our connection
    cbool plain                   # it did not understand encryption: the next attempt is without, if that is allowed
    uint64_t forwarded_at         # when it last forwarded a request (bursts.pxi)
    uint64_t prompt_until         # nothing for it waits until then
    # resolver.pxi
    vector[string] addresses      # as people write them, the configured one first; tried in turn
    size_t address                # which of them is tried
    lookup *pending_lookup        # of its host name; owned
    vector[net_address] resolved  # the addresses of that name
    size_t next_resolved
    # What the loop has not processed yet:
    cbool outgoing_closed
    cbool incoming_closed         # frames may have been lost with it
    cbool lost_messages           # to it, and the core does not know
    cbool lost_answers            # an answer to it was lost once, so a goodbye from here proves nothing

# In the order of counter_name().
cdef enum: # Counter
    COUNT_ACCEPTED = 0
    COUNT_CONNECTED = 1
    COUNT_FLOOD = 2           # refused: too many connections
    COUNT_OTHER_PROTOCOL = 3
    COUNT_NEWER = 4           # a newer version of this protocol
    COUNT_TOO_LARGE = 5       # a frame above the limit
    COUNT_DAMAGED = 6         # a wrong checksum, or a frame without meaning
    COUNT_WRONG_CLUSTER = 7
    COUNT_NOT_MEMBER = 8      # not a member, or not the expected one
    COUNT_SLOW = 9            # a handshake or frame was not complete in time
    COUNT_NO_SECRET = 10      # not encrypted, but this node requires it
    COUNT_WRONG_SECRET = 11   # it did not prove its key, or its key is not that of the name that it gave
    COUNT_ENCRYPTED = 12      # encrypted, but this node has no secret
    COUNT_DROPPED = 13        # messages that were not sent: no connection, or its queue was full
    COUNT_SENT = 14           # messages
    COUNT_RECEIVED = 15
    COUNT_BYTES_SENT = 16
    COUNT_BYTES_RECEIVED = 17
    COUNT_TOO_OLD = 18        # refused: a member of a release that is no longer supported
    COUNTERS = 19

# The process in which a member lives, by the hello on a connection.
cdef cppclass PeerProcess:
    uint32_t slot
    uint32_t generation
    uint32_t process
    uint64_t started

cdef cppclass Peers:
    # Constant after the start.
    poller *poll                  # owned by the loop
    uint64_t id
    uint64_t incarnation
    uint8_t[16] cluster
    uint32_t payload_max
    cbool insecure                # accepts connections without encryption although there is a secret
    uint32_t process              # the id and the birth of this process, as in our hello
    uint64_t started

    tls_secret *secret            # one reference; may be replaced while the node runs. NULL: nothing is encrypted
    int[2] listeners              # for all hosts, and for processes of this host; -1: none
    cbool withdrawn               # this node has no connections with members any more (withdrawal.pxi)
    vector[Peer] known            # pointers into it are valid until the table changes
    vector[Connection] connections # of a fixed size
    uint32_t top                  # all slots from here on are free
    vector[uint32_t] unread       # slots with received bytes in the buffers of the encryption, which the poller cannot see
    vector[uint32_t] unsent       # slots with new output
    cbool urgent                  # some of it is more than a new commit index
    cbool has_new_request         # some of it, since the last flush, has URGENCY_MAJORITY
    uint64_t requested_at         # when such output was last flushed
    uint64_t streak               # how often that happened in close succession
    uint64_t window_until         # output may wait until then; 0: there is no burst
    vector[uint32_t] arrived      # slots of connections that turned out to be clients
    vector[PeerProcess] processes # as members said; not processed yet
    vector[uint64_t] disconnected # members whose connection to this node ended; not processed yet
    uint32_t unidentified         # incoming connections that have not sent a valid hello
    uint64_t listen_again_at      # 0: listening
    uint64_t random
    uint64_t[COUNTERS] counters
    uint64_t newest_configuration    # index of the newest configuration in the log
    uint64_t committed_configuration # and of the newest committed one
    string endpoint               # name and address of this node, as in its hello
    uint8_t[16] origin            # of the cluster, as in the store; zeros: not known yet
    uint64_t fingerprint          # of its founding (engine/_fingerprints.pxd); atomic
    pair[uint64_t, string] foreign_caller  # the id that a node of another cluster asked for in this turn, and its address

    # The last frame of next_message() that was not a Raft message; borrowed until the next call.
    uint8_t frame_kind
    const uint8_t *frame_payload
    uint32_t frame_length

# split_brain.pxi: two clusters stay apart

cdef cppclass Foundings:
    uint8_t is_held                        # atomic: an empty node may not help to found a cluster
    uint8_t is_withdrawing                 # atomic: Python has found that this node must take no further part in Raft
    uint64_t votes_held_until              # atomic: until then, or until it hears a leader, the node neither votes nor campaigns
    ordered_map[string, uint64_t] callers  # of other clusters: by address, the id that they asked for; under the loop's lock

# clients.pxi: connections of clients

# In the order of client_counter_name().
cdef enum: # ClientCounter
    CLIENT_WELCOMED = 0
    CLIENT_ENDED = 1         # connections that ended, for any reason
    CLIENT_TURNED_AWAY = 2   # there were too many
    CLIENT_WRONG_CLUSTER = 3
    CLIENT_NEWER = 4         # a newer version of the protocol
    CLIENT_MALFORMED = 5     # not a frame, or not a request
    CLIENT_TOO_LARGE = 6     # a frame above the limit
    CLIENT_SLOW = 7          # a frame was not complete in time
    CLIENT_STUCK = 8         # did not read its answers
    CLIENT_REQUESTS = 9
    CLIENT_ANSWERS = 10
    CLIENT_OVERLOADED = 11   # requests that were refused because the node had too many
    CLIENT_PAUSED = 12       # times that a client was not read from until it had some of its answers
    CLIENT_DENIED = 13       # requests that the client has no right to
    CLIENT_REVOKED = 14      # came with a grant that is no longer valid
    CLIENT_IDLE = 15         # closed before its first request, to make room for another client
    CLIENT_TOPOLOGY = 16     # times that the leader and the members were sent to a client
    CLIENT_BYTES_SENT = 17
    CLIENT_BYTES_RECEIVED = 18
    CLIENT_YIELDED = 19      # times that a client with large writes left time for others
    CLIENT_CROWDED = 20      # closed to make room for another grant
    CLIENT_DISMISSED = 21    # closed because this node has lost its files, or is not a member yet
    CLIENT_COUNTERS = 22

cdef enum: # DigestState
    DIGEST_MISSED = 0        # none was asked for, or the version at its index is gone
    DIGEST_WAITING = 1       # for its index
    DIGEST_HASHING = 2       # Client.backup holds the version
    DIGEST_COMPLETE = 3

cdef cppclass Waiter

# Its slot and each of its unanswered requests hold a reference.
cdef cppclass Client:
    uint32_t references
    uint32_t slot
    Clients *clients
    Connection connection
    uint32_t unanswered      # requests
    unordered_map[uint64_t, Waiter *] waiting  # those of them that are parked until something happens, by id
    uint64_t requests        # that it has sent
    uint64_t large_bytes     # of unanswered large commands (large_writes.pxi)
    uint64_t large_since     # reading has been paused since then because of them; 0: not paused
    uint64_t others_requests # that other clients had sent by then
    uint64_t rest_until      # it leaves time for others
    cbool closed             # the connection ended: answers are dropped
    cbool unwanted           # no answers are read: it is closed, or about to be
    cbool stuck              # its output is above the limit, so it is closed at the end of the turn
    cbool paused             # not read from until it has some of its answers
    cbool scheduled          # in Clients.scheduled
    cbool unread             # received bytes are in the buffers of the encryption
    cbool missed_topology    # it had too much output when the topology changed
    cbool has_asked
    uint64_t input_due       # the rest of a frame must arrive by then; 0: no frame has begun
    uint64_t output_due      # some of the output must be taken by then; 0: no output waits
    SnapshotWriter *backup   # owned; the version of the store that it is reading (backups.pxi), or NULL
    uint64_t backup_due      # it must ask for the next piece by then; 0: there is no backup
    cbool backup_held_too_much  # so the node has ended it
    uint8_t digest_state     # DigestState (client_digests.pxi)
    uint64_t digest_revision
    uint64_t digest
    uint64_t output_memory   # as counted in Clients.output_memory
    uint64_t welcomed_at
    uint32_t partial_bytes   # of a frame that has begun, as counted in Clients.partial_bytes
    uint8_t[16] nonce        # of its hello
    uint32_t process         # handle of its process (processes.pxi); 0: not known

cdef cppclass Clients:
    vector[Client *] slots       # of a fixed size; read by a forked child too
    vector[uint32_t] generations # of the slots
    vector[uint32_t] free        # slots
    vector[Request *] requests   # for the next step, one reference each; those before `first_request` are gone
    size_t first_request
    deque[Request *] urgent      # the same, for kinds that need no majority: taken however many requests are pending
    vector[uint32_t] unsent      # slots with new output
    vector[uint32_t] scheduled   # slots with received frames that are not decoded yet
    vector[uint32_t] resting     # slots with a rest_until in the future
    vector[Client *] with_backup # the clients whose `backup` is set, the oldest backup first
    buffer *spare                # a chunk to receive into; idle clients have none
    uint32_t count
    uint32_t timers              # how many input_due, output_due, backup_due and proof_due are set
    uint64_t next_check          # when they are checked; 0: none is set
    uint64_t queued_bytes        # of all clients
    uint64_t output_memory       # of the buffers that hold them
    uint64_t partial_bytes       # of frames that have begun, of all clients
    uint64_t digest_revision     # no client waits for a digest at a lower revision; 0: none waits
    uint64_t announced_leader    # the topology that was sent last
    uint64_t fingerprint  # of the founding, as it was announced
    uint64_t announced_term
    uint64_t announced_configuration
    vector[uint8_t] topology     # encoded; used again
    uint64_t[CLIENT_COUNTERS] counters

# proposals.pxi and apply.pxi: from requests to log entries, and from results to answers

# Requests that went into the core as one event.
cdef cppclass Batch:
    vector[Request *] requests
    uint64_t began_at
    uint64_t expires_at
    cbool read
    uint64_t forwarded       # id of the leader that has it and has not answered; 0: it was not forwarded
    cbool in_doubt           # that node is no longer the leader; its answer may still come
    cbool reserve            # every command frees something, so it may use the reserve of the log

# A request whose log entry is known.
cdef struct PendingProposal:
    uint64_t term
    Request *request

# Collects the requests of one turn.
cdef struct BatchBuilder:
    Batch *proposals
    Event *propose
    Batch *reads
    uint64_t bytes
    Request *current         # taken from its queue, and not in a batch yet

cdef cppclass Requests:
    mailbox *inbox                   # of Request pointers from other threads, one reference each; constant after the start
    mailbox *urgent                  # the same for renewals, which must not wait behind other requests
    deque[Request *] of_sessions     # that client sessions of this process sent in this turn
    uint64_t pending                 # taken, and neither answered nor parked
    ordered_map[uint64_t, Batch] batches          # by the number that the core knows
    uint64_t doubt_until             # then the outcome of batches in doubt is reported as unknown; 0: there are none
    multimap[uint64_t, PendingProposal] proposals # by index
    uint64_t proposals_expiry        # none of them expires before

cdef cppclass Confirmation:
    int is_wanted                    # atomic; set by the Python object of the node
    uint64_t at                      # atomic: the store has all that was acknowledged before this time; 0: unknown
    uint64_t asked_at                # when the node began its own latest read
    uint64_t applied                 # the applied index at the last turn
    uint64_t applied_at              # when that changed
    uint64_t woken                   # Queries.woken at the last turn

cdef cppclass Applied:
    uint64_t index                   # of the last entry that the store has applied
    cbool unreported                 # the core does not know that index yet
    sink results                     # of one batch; its memory is used again
    vector[size_t] result_ends
    uint64_t known_commit            # the highest commit index that this node had heard of before it caught up
    int has_caught_up                # atomic: it has once applied all of that, so it may answer local reads

# disk.pxi: writes that wait for the log

# What a step wants written, until the log has accepted it.
cdef cppclass PendingWrite:
    cbool has_hard_state
    HardState hard_state
    uint64_t ticket          # of the core; 0: it belongs to no step
    int base_kind            # SUBMIT_NOTHING, SUBMIT_BASE or SUBMIT_RESET of storage
    uint64_t base_index
    uint64_t base_term
    uint64_t first_index
    size_t submitted         # entries that the log has accepted
    vector[EntryRef] entries

cdef struct Ticket:
    uint64_t wal             # of the log
    uint64_t core            # of the core; 0 unless it is the last part of a write

# Messages that may not be sent before a write is durable.
cdef cppclass DeferredMessages:
    uint64_t ticket          # of the core
    vector[Message] messages

# What the log reported.
cdef struct Durable:
    uint64_t ticket          # the newest of the core that became durable; 0: none did
    uint64_t index           # the last entry of the log as of that ticket
    uint64_t term

cdef cppclass Disk:
    # Constant after the start.
    Wal *wal
    int fd                   # readable when something became durable
    int write_fd             # its other end, to which the log writes

    deque[PendingWrite] backlog
    deque[Ticket] tickets    # accepted by the log, and not durable
    deque[DeferredMessages] deferred
    cbool has_lazy_state     # a commit index alone: it is written along with the next write
    uint64_t lazy_since
    HardState lazy_state
    uint64_t written_commit
    uint64_t wanted_ticket   # the newest of the core that must be durable before deferred messages leave
    uint64_t durable_ticket
    cbool full
    cbool lost               # files that a restart needs are gone or replaced; final

# waiters.pxi and queries.pxi: requests that the loop answers from its store

# A request that waits until the store changes. It is in `by_deadline`, in the list of all waiters, and in an index of its kind.
cdef cppclass Waiter:
    Request *request              # one reference
    Waiter *list_previous
    Waiter *list_next
    Waiter *previous              # in the chain of its hash, or of the other ranges
    Waiter *next
    multimap[uint64_t, Waiter *].iterator by_deadline
    multimap[uint64_t, Waiter *].iterator by_revision
    cbool waits_for_revision
    cbool indexed
    cbool other_range             # neither one key nor a prefix
    cbool prefix
    cbool is_due                  # in Queries.due
    uint64_t hash
    # A watch. Its names are in the body of the request.
    uint64_t after
    uint32_t spaces
    uint32_t events_most
    uint32_t bytes_most
    const uint8_t *start
    const uint8_t *end
    uint32_t start_length
    uint32_t end_length
    vector[uint64_t] positions    # in the history: the events that it gets
    # An acquisition that waits for its grant.
    uint64_t session
    uint64_t acquisition

cdef cppclass Queries:
    uint64_t woken                           # how many waiters new entries have ended
    uint64_t waiters                         # how many
    Waiter *first                            # the list of all: the one that was looked at longest ago is first
    Waiter *last
    multimap[uint64_t, Waiter *] by_deadline
    multimap[uint64_t, Waiter *] by_revision # those that wait until this node has applied a revision
    unordered_map[uint64_t, Waiter *] index  # watches of one key or a prefix, and acquisitions, by hash
    ordered_map[uint32_t, uint32_t] prefixes # length of a prefix -> watches of a prefix of that length
    Waiter *other_ranges                     # watches that every event is compared with
    uint64_t other_ranges_count
    # Requests that wait for the next turn, because this one has done enough; one reference each. Watches that resume far back
    # look at thousands of events each, so reads have a queue of their own.
    deque[Request *] ready
    deque[Request *] ready_watches
    deque[Request *] postponed               # reads that wait for room in the outputs of clients; one reference each
    uint64_t produced                        # the work of this turn, in bytes of answers
    buffer *status                           # the answer to REQUEST_STATUS in this turn, after the first request
    vector[Waiter *] due                     # used again
    uint64_t seed                            # of the hashes, so that clients cannot choose names that collide
    uint64_t started_at
    buffer *texts                            # constant: the texts in a status; one reference
    uint16_t texts_count
    sink scratch                       # one answer; its memory is used again
    uint64_t seen_position                   # the waiters were compared with the history up to here,
    uint64_t seen_revision                   # which is this revision
    uint64_t sweep_at
    uint64_t abandoned                       # about how many waiters have lost their reader
    uint32_t given_up                        # requests_given_up() when they were counted last
    uint64_t received                        # requests of all kinds but proposals and barriers
    uint64_t refused

# watched_ranges.pxi: the changes of the keys and prefixes that watches have asked for

cdef struct RangeChange:
    uint64_t position             # in the history, which may have dropped it
    uint64_t revision

cdef cppclass WatchedRange:
    string name
    cbool is_prefix
    uint64_t since                # `changes` has all changes after this revision
    vector[RangeChange] changes
    uint64_t used_at              # the revision at which a watch last asked for it, or was answered
    linked_list[uint64_t].iterator by_use

cdef cppclass WatchedRanges:
    unordered_map[uint64_t, WatchedRange] by_hash
    linked_list[uint64_t] by_use              # of hashes: the range that was used longest ago is first
    ordered_map[uint32_t, uint32_t] prefixes  # length of a prefix -> ranges with a prefix of that length
    size_t bytes

# counts.pxi: counts of large ranges

cdef cppclass Counts:
    deque[Request *] requests     # one reference each; the rest describes the first one
    forest_hold *hold             # owned; NULL: it has not begun
    view start                    # of what is not counted yet; the bytes are in the request or in the held version
    view end
    uint64_t total

# latency.pxi: how long things take

cdef cppclass Latency:
    deque[pair[uint64_t, uint64_t]] appends  # of this leader, not committed yet: the last index, and the time
    uint64_t last_index           # of the log after the last step
    uint64_t probe_at
    uint64_t work                 # entries and queries until the last probe
    # Changed under the lock of the loop.
    histogram commits
    histogram lateness

# speeds.pxi: how fast the voters are

cdef struct Times:
    uint64_t count
    uint64_t sum

# Totals since the node started.
cdef struct SpeedTotals:
    uint64_t at
    Times commits
    Times syncs
    Times lateness
    uint64_t bytes_sent
    uint64_t commit_index

cdef cppclass Speeds:
    cbool is_enabled              # RaftConfig.move_slow_leader
    uint64_t asking_until
    SpeedTotals probed            # at the last probe
    SpeedTotals round             # at the beginning of this round
    uint64_t round_end            # 0: there is no round
    uint64_t busy_before          # processor time of the thread at the beginning of this round
    ordered_map[uint64_t, uint64_t] trips  # the shortest round trip to each voter in this round
    ordered_map[uint64_t, string] reports  # the newest of each voter in this round
    string report                 # of this node's last round; empty: there is none
    # Shared, under the lock of the loop.
    deque[string] rounds          # for Python
    uint8_t moves                 # in a row, including this node's last one; 0: it has made none
    uint64_t moved_at
    uint64_t[3] hand_overs        # by cause

# session_expiry.pxi: renewals, and which sessions are too late

# A request to renew sessions, from this node or forwarded by a member.
cdef cppclass Renewal:
    Request *request              # one reference; NULL: a member's
    uint64_t peer                 # the member, and its number for the request
    uint64_t id
    uint64_t arrived_ms           # at the leader, rounded up: the new deadlines count from here
    vector[uint64_t] sessions

# Renewals that went to the leader in one frame.
cdef cppclass ForwardedRenewals:
    uint64_t leader
    uint64_t expires_at           # ends the wait for a lost answer
    size_t sessions
    vector[Renewal] renewals

cdef cppclass SessionExpiry:
    Deadlines *deadlines          # owned
    uint64_t led_term             # in which this node decides about sessions; 0: it does not
    # At most one quorum round for renewals is in progress. Those that arrive meanwhile share the next.
    vector[Renewal] waiting
    vector[Renewal] round
    uint64_t round_id             # 0: none
    uint64_t round_term
    uint64_t next_round_at
    uint64_t unanswered           # requests of this node
    ordered_map[uint64_t, ForwardedRenewals] forwarded       # by number; of a follower
    ordered_map[uint64_t, vector[uint64_t]] proposed         # sessions whose expiry was proposed, by number of the proposal
    uint64_t next_check           # not before, so that sessions that expire together are one proposal
    uint64_t settled_at           # not before: after a pause of the loop, renewals come first
    uint64_t paused_at            # when the last pause was seen
    uint64_t crowded_since        # more events are ready than one turn processes; 0: they are not
    uint64_t renewed              # counters
    uint64_t rounds
    uint64_t expired
    uint64_t pauses

# key_ages.pxi: how much of their time to live keys have used

cdef cppclass KeyAges:
    vector[Checkpoint] checkpoints
    uint64_t corrections          # how often revisions have turned out to be older
    ordered_set[uint64_t] asked   # members that have answered in `asked_term`, or whose answer is awaited
    uint64_t asked_term
    uint64_t next_ask
    uint64_t next_save
    uint64_t save_interval

# key_expiry.pxi: keys whose time to live has passed

cdef cppclass KeyExpiry:
    KeyTimers timers
    uint64_t led_term             # in which the timers were started; 0: there are none
    uint64_t corrections          # KeyAges.corrections when they were started
    deque[uint64_t] proposed      # indexes of the last entries that delete keys
    uint64_t next_check           # not before, so that keys that expire together are one entry

# first_use.pxi: writes that need a newer store version

cdef cppclass FirstUse:
    uint8_t wanted                # the lowest version that a write of this turn needed, or 0
    uint8_t asking                # the version for which this follower awaits the leader's answer, or 0
    string obstacle               # why the leader cannot raise the version, or empty
    uint8_t obstacle_version      # the lowest one that the obstacle is known to prevent
    uint64_t obstacle_at          # when the leader answered
    uint64_t[1024] expiring       # hashes of keys that were recently proposed with a time to live, by their lowest bits

# processes.pxi: processes of this machine that hold sessions

cdef cppclass Process:
    cbool used
    cbool has_member              # a member of the cluster lives in it, whose own sessions have its mark
    cbool exited                  # kept for a while, for sessions that its last requests open
    int fd                        # reports the exit; -1: none
    uint32_t generation           # of the slot
    uint32_t number
    uint64_t birth
    uint32_t connections
    uint64_t forget_at            # once it has exited
    ordered_set[uint64_t] sessions

cdef cppclass Processes:
    vector[Process] slots
    unordered_map[uint64_t, uint32_t] owners  # session -> slot of its process
    uint32_t exited               # slots that wait to be forgotten
    uint32_t watched              # slots of processes that live
    ordered_set[uint64_t] orphans # sessions whose process has exited, until the store removes them
    uint64_t next_check           # when their end is proposed again
    uint64_t exits                # counter

# members.pxi, member_changes.pxi, member_requests.pxi, store_version.pxi: the members

# A change of the members or a transfer of leadership that this node, as the leader, works on.
cdef cppclass MembershipTask:
    Request *request              # one reference
    cbool proposed                # to the core. The leader's own changes come first.
    cbool appended                # to the log, with this index and term
    uint64_t index
    uint64_t term
    vector[Change] changes

cdef cppclass ForwardedRequest:
    Request *request              # one reference
    uint64_t leader

cdef enum: # Standing
    STANDING_VOTER = 0
    STANDING_LEARNER = 1
    STANDING_JOINING = 2          # not a member yet
    STANDING_REMOVED = 3
    STANDING_REFUSED = 4          # the others know its id with another incarnation: its data was lost

cdef cppclass Members:
    ordered_map[uint64_t, string] given  # endpoints of the list that the node was started with, or its last hints
    cbool has_hints                      # `given` is more recent than the configuration
    uint64_t followed_index              # the table of peers was made from this configuration
    cbool settled                        # it was committed then, and not joint
    ordered_map[uint64_t, MembershipTask] tasks        # by the number that the core knows
    ordered_map[uint64_t, ForwardedRequest] forwarded  # by the number that the leader answers
    Request *answers                     # to other members, to be sent; linked by `next`
    uint64_t unanswered                  # requests of other members
    uint8_t[16] new_origin               # proposed if this node leads a cluster that has none; constant after the start
    cbool begins_at_clock                # a cluster that this node founds moves its revision up to the clock
    uint64_t next_version_check          # when a leader looks again which store version the others support
    # Shared, under the lock of the loop.
    string description                   # the answer to REQUEST_MEMBERS, without what only a leader knows
    uint64_t version                     # of the description; it grows
    uint8_t standing

# snapshots.pxi and snapshot_files.pxi: snapshots, which two other threads write and read

cdef enum: # SnapshotJobKind
    # Jobs of the snapshot writer.
    JOB_WRITE = 1    # write the content of a held version to a file
    JOB_SEAL = 2     # make that file durable, check it, name it, delete the one before
    JOB_DISCARD = 3  # delete that file instead
    JOB_FREE = 4     # free what is left of an old store
    # Jobs of the snapshot transfer.
    JOB_READ_CHUNK = 5
    JOB_WRITE_CHUNK = 6
    JOB_ABANDON = 7  # delete the received chunks
    JOB_INSTALL = 8  # all chunks are there: make the file durable, build a store from it, name it, delete the one before
    JOB_NOTE_LOSS = 9  # write the note ACKNOWLEDGED
    JOB_NOTE_AGES = 10  # write the note AGES
    JOB_FETCH = 11   # read entries that are no longer in memory

cdef enum: # SnapshotResult; a negative one is -errno of the disk
    SNAPSHOT_DONE = 0
    SNAPSHOT_STALE = 1    # it belongs to a transfer that was abandoned
    SNAPSHOT_STOPPED = 2  # the node stops
    SNAPSHOT_DAMAGED = 3
    SNAPSHOT_NEWER = 4    # a newer version of this program wrote it, so this node has to stop

# Work for another thread. The loop makes and frees it. In between it belongs to the queue that it is in, or to the thread that
# works on it, with everything that its pointers name.
cdef cppclass SnapshotJob:
    uint8_t kind
    cbool first                   # JOB_WRITE_CHUNK: the first or last chunk of the snapshot
    cbool last
    uint64_t index
    uint64_t term
    uint64_t id
    uint64_t size
    uint64_t offset
    uint64_t configuration_index
    vector[uint8_t] configuration
    vector[uint8_t] note          # JOB_SEAL, JOB_INSTALL: the content of HISTORY; JOB_NOTE_*: of that note
    EntryRef data                 # of a chunk
    cbool has_message
    Message message               # JOB_READ_CHUNK: to be completed and sent; JOB_WRITE_CHUNK: the answer, sent afterwards
    uint64_t ticket               # JOB_WRITE_CHUNK: of the core; the answer waits for it too
    uint64_t old_index            # JOB_SEAL, JOB_INSTALL: the snapshot that this one replaces; 0: none
    uint64_t old_term
    SnapshotWriter *content       # JOB_WRITE: the held version of the store
    FileWriter *file              # JOB_WRITE, JOB_SEAL, JOB_DISCARD
    SnapshotReader *restoring     # JOB_INSTALL
    StoreState *state             # JOB_INSTALL, JOB_FREE
    int fd                        # of the finished snapshot, if it is in memory; else -1
    uint64_t begun_at
    uint64_t base_index           # JOB_WRITE, JOB_SEAL: up to here the snapshot will replace the log
    uint64_t free_bytes           # JOB_SEAL: on the disk afterwards
    cbool is_paced                # JOB_READ_CHUNK, JOB_FETCH: whether it may yield to the log; afterwards, whether it did
    Fetch fetch                   # JOB_FETCH, and what it has read
    vector[EntryRef] entries
    int32_t result                # SnapshotResult
    string error                  # in words

# A thread that works for the loop.
cdef cppclass SnapshotWorker:
    Snapshots *snapshots
    pthread_t thread
    cbool running
    pthread_mutex_t lock
    pthread_cond_t has_work
    deque[SnapshotJob *] jobs     # under the lock
    int stopping                  # atomic
    # Used by the snapshot transfer only.
    FileWriter *receiving
    vector[FileReader *] readers  # of snapshots that are being sent; the one that was used last is last
    uint64_t read_at              # when one of them was used last
    ordered_map[uint64_t, Pacer] sending       # by the id of the member that catches up
    ordered_map[uint64_t, Bookmark] bookmarks  # by the id of the member that gets entries

cdef enum: # SnapshotProgress
    PROGRESS_NONE = 0
    PROGRESS_WORKING = 1  # own: being written; incoming: chunks arrive
    PROGRESS_WRITTEN = 2  # completely written; waits until the log is durable up to the same entry
    PROGRESS_ENDING = 3   # being sealed, or installed

# Shared, under the lock of the loop.
cdef cppclass SnapshotStats:
    uint64_t index                # of the newest snapshot
    uint64_t bytes
    uint64_t made
    uint64_t installed
    uint64_t failed
    uint64_t chunks_sent
    uint64_t chunks_received
    uint64_t log_bytes            # applied since the newest
    uint64_t log_base             # a member that lacks this entry needs a snapshot
    uint64_t entries_fetched
    uint64_t paced_reads          # of chunks and entries, that have yielded to the log
    uint64_t last_us              # how long the last own snapshot took
    cbool making
    cbool overdue
    cbool failing                 # the last own snapshot has failed
    cbool log_full                # the log has reached its bound, because snapshots fail or do not end
    cbool receiving

cdef cppclass Snapshots:
    # Constant after the start.
    FaultTable *faults            # of storage
    Wal *wal                      # its watchdog watches the newest snapshot too
    string directory
    string data_directory         # which has the notes
    cbool in_memory               # in anonymous memory, with durability="memory"
    uint8_t[16] cluster
    uint64_t node
    uint64_t incarnation
    uint64_t log_bytes            # RaftConfig.snapshot_log_bytes
    uint64_t growth_max           # of the log while a snapshot is made; 0: no limit
    uint64_t kept_max             # of the log on disk, if a memory limit counts its files; else 0
    poller *poll

    SnapshotWorker writer
    SnapshotWorker transfer
    pthread_mutex_t lock
    deque[SnapshotJob *] done     # under the lock
    int has_done                  # atomic: the loop checks this first

    cbool is_noting_ages          # a JOB_NOTE_AGES has not returned yet
    uint64_t noted_rollbacks      # History.rollbacks when ACKNOWLEDGED was written last
    # The newest snapshot.
    uint64_t index
    uint64_t term
    uint64_t id
    uint64_t size
    int fd                        # in memory; else -1
    # The one that this node is making.
    uint8_t own                   # SnapshotProgress
    SnapshotJob *written          # while it waits for the log
    uint64_t log_since            # bytes of the log that were applied since the newest
    uint64_t log_covered          # those of them that the new one covers
    uint64_t retry_at             # after a failure
    uint64_t held_revision        # of the version of the store that it holds
    uint64_t backoff
    uint64_t unreadable_index     # of an entry that could not be read for a member, which then needs a snapshot that has it
    cbool is_hurried              # as the log was told last
    cbool was_due_at_start        # and none has ended since
    cbool is_overdue
    cbool is_log_at_bound         # because snapshots fail or do not end
    # The one that is arriving.
    uint8_t incoming              # SnapshotProgress
    uint64_t incoming_index
    uint64_t incoming_term
    uint64_t incoming_id
    uint64_t incoming_size
    uint64_t incoming_ticket
    # Where the log may begin, if the log does not know it yet.
    cbool base_due
    uint64_t base_index
    uint64_t base_term
    uint64_t kept_needed_at       # when a member last needed entries before that base
    uint64_t peak_bytes           # of the store, since the newest snapshot began
    uint64_t peak_covered         # the same before the snapshot that is being written
    uint64_t level_bytes          # the size of the store when it last changed much, and that time
    uint64_t level_at
    uint64_t seen_commit          # the commit index, and when it last advanced or had nothing to wait for
    uint64_t committed_at
    # Memory of old versions, which is freed in portions.
    cbool reclaiming
    cbool idle                    # the last portion was empty: a reader still uses them
    uint64_t left
    cbool is_tidying              # the store is giving memory back
    vector[SnapshotJob *] reads   # chunks that the snapshot transfer is reading; borrowed
    uint64_t random
    SnapshotStats stats
    string last_error             # in words; under the lock of the loop

# bulletin.pxi: what the node's Python code tells others, and what they tell it

# Shared, under the lock of the loop.
cdef cppclass Bulletin:
    string text
    string refusal                # why new clients are sent elsewhere; empty: they are served
    vector[string] messages

# status.pxi: what other threads may see

# What a leader knows of another member.
cdef struct Follower:
    uint64_t id
    uint64_t match_index
    uint64_t heard_at             # 0: no message from it in this term
    bint learner

# Of disks that went back in time. status() shows these names.
cdef struct HistoryStats:
    uint64_t differs              # members with another history
    uint64_t differing_id         # one of them
    uint64_t rollbacks
    uint64_t rolled_back_id
    uint64_t missing              # acknowledged entries that this node still lacks

# What other threads may see; written at the end of each turn.
cdef cppclass LoopStats:
    uint8_t role
    cbool disk_full
    cbool has_lost_files
    uint64_t term
    uint64_t leader
    uint64_t commit
    uint64_t applied
    uint64_t revision             # of the store that the other figures describe; a reader may be further
    uint64_t last_index
    uint64_t last_term
    uint64_t leader_contact_at    # of the last message from a leader
    uint64_t durable_index
    uint64_t pending              # requests that wait for an answer
    uint64_t writes               # writes of steps that are not durable
    uint64_t deferred             # groups of messages that wait for the disk
    uint64_t backlog              # writes that the log has not accepted
    uint64_t waiters
    uint64_t queries              # requests of all kinds but proposals and barriers
    uint64_t turns
    uint64_t steps
    uint64_t elections
    uint64_t leader_changes
    uint64_t connected            # members that messages can be sent to
    uint64_t unidentified
    uint64_t output_bytes         # encoded and not sent
    uint64_t renewed
    uint64_t renewal_rounds
    uint64_t expired
    uint64_t process_exits
    uint64_t pauses
    uint64_t processes
    uint64_t sessions
    uint64_t store_keys
    uint64_t store_bytes
    uint8_t store_version
    uint64_t[23] limits           # of the store, by number
    uint64_t log_entries          # in memory
    uint64_t log_bytes
    uint64_t[COUNTERS] counters
    uint64_t clients
    uint64_t[CLIENT_COUNTERS] client_counters
    uint32_t followers_count      # 0 unless this node leads
    Follower[FOLLOWERS_MAX] followers
    HistoryStats history

cdef cppclass Shared:
    pthread_mutex_t lock
    pthread_cond_t changed        # the leader or the role changed, or the thread ended
    LoopStats stats               # under the lock

# loop.pxi: the thread of the node

cdef enum: # Failure
    FAILURE_NONE = 0
    FAILURE_RAISED = 1
    FAILURE_DISK = 2
    FAILURE_INVARIANT = 3
    FAILURE_POLLER = 4
    FAILURE_LOG_RULE = 5

cdef cppclass LoopThread:
    pthread_t handle
    int pid
    cbool running                 # used by the Python object of the node alone
    cbool has_taken_batch         # used by the writer of the log alone
    int stopping                  # atomic; set by that object
    int pausing                   # atomic; set by that object to end the thread but keep its requests and connections
    int failed                    # atomic; set by the thread when `failure` and the exception are complete
    uint8_t failure               # Failure; other threads read it after `failed`
    int ended                     # atomic; set by the thread when all requests are answered
    tls_secret *new_secret        # atomic; one reference, which the loop takes
    void *new_listener            # atomic; a descriptor above 2, which the loop takes

# The core as of its last step.
cdef cppclass Stepping:
    uint8_t role
    uint64_t term
    uint64_t leader
    uint64_t deadline             # of the next tick
    deque[Event] own_events       # that arose from other steps
    uint64_t last_id              # see new_id()
    uint64_t steps                # counters
    uint64_t elections
    uint64_t leader_changes

# Every file may read every part. Only the files named beside a part assign to its fields, apart from node.pxi, which fills them
# before the thread starts. tests/package/test_node_state.py checks that.
cdef cppclass Loop:
    # Constant after the start. The owner of the node frees what they point to when the thread has ended.
    Core *core                    # loop*.pxi, founding.pxi
    poller *poll
    StoreState *store
    ClientSessions *client_sessions
    EventQueue *event_queue

    LoopThread thread             # loop*.pxi
    Stepping raft                 # loop*.pxi
    Disk disk                     # disk.pxi
    Requests requests             # proposals.pxi, apply.pxi, answers.pxi, confirmation.pxi
    Confirmation confirmation     # confirmation.pxi
    Applied applied               # apply.pxi
    Queries queries               # queries.pxi, waiters.pxi, answers.pxi
    WatchedRanges watched_ranges  # watched_ranges.pxi
    Counts counts                 # counts.pxi
    Latency latency               # latency.pxi
    Speeds speeds                 # speeds.pxi
    SessionExpiry expiry          # session_expiry.pxi
    KeyAges key_ages              # key_ages.pxi
    KeyExpiry key_expiry          # key_expiry.pxi
    FirstUse first_use            # first_use.pxi
    Processes processes           # processes.pxi
    Foundings foundings           # split_brain.pxi
    Members members               # member*.pxi, store_version.pxi
    Snapshots *snapshots          # snapshot*.pxi, schedule.pxi, rollbacks.pxi
    Peers peers                   # connections.pxi, outgoing.pxi, bursts.pxi, handshake.pxi, incoming.pxi
    Clients clients               # client*.pxi
    Bulletin bulletin             # bulletin.pxi
    Shared shared                 # status.pxi
