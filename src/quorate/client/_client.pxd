"""The structs of the native client, and the main functions of its files.

They are listed by file, in the order in which ``_client.pyx`` includes the files. Everything belongs to the client's thread,
unless the field says otherwise. Times are microseconds of ``clock_microseconds()``.
"""

from libc.stdint cimport int32_t, uint16_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.deque cimport deque
from libcpp.string cimport string
from libcpp.vector cimport vector
from quorate.engine._engine cimport *

cdef enum:
    CONNECTIONS_MAX = 16
    ENDPOINTS_MAX = 128

# endpoints.pxi: addresses where nodes may be found, and attempts to connect to them

# Why an endpoint cannot be used now.
cdef enum:
    ERROR_NONE = 0
    ERROR_UNTRIED
    ERROR_LOOKUP           # the host name was not found; detail: a reason for lookup_text()
    ERROR_ADDRESS          # not a valid address
    ERROR_CONNECT          # detail: errno
    ERROR_CONNECT_TIMEOUT
    ERROR_WELCOME_TIMEOUT  # connected, but the peer did not answer the hello
    ERROR_PROTOCOL         # the peer speaks another protocol
    ERROR_NEWER            # the peer speaks a newer version of the protocol
    ERROR_DAMAGED          # wrong checksum, or invalid content
    ERROR_CLUSTER          # the peer belongs to another cluster
    ERROR_REFUSED          # detail: the node's reason; text: the same in words
    ERROR_LOST             # the connection ended; detail: errno
    ERROR_UNRESPONSIVE     # connected, but the node stopped answering
    ERROR_FOUNDING         # the peer belongs to another cluster with the same id

cdef cppclass EndpointError:
    uint8_t kind
    int32_t detail
    string text

cdef cppclass Endpoint:
    cbool used
    cbool configured              # given by the user; the others were announced by nodes
    cbool announced               # in the newest list of members
    string text                   # the address as it was written
    string host                   # to look up; empty if `text` has an IP address or a path, or is invalid
    uint16_t port
    vector[net_address] addresses # of the host, tried in turn; cleared after the last one, to look the name up again
    size_t next_address
    lookup *name_lookup           # owned; NULL unless one is running
    cbool is_numeric              # `text` has an IP address or a path: `addresses` is never cleared
    int connection                # the slot while it is connected or connecting; else -1
    uint64_t node                 # the node that answered there last, or should be there; 0: unknown
    uint64_t attempted_at
    uint64_t retry_at
    uint64_t backoff_us
    uint64_t handshake_us         # how long the last connection took to open; 0: none did
    uint64_t foreign              # the last fingerprint of another founding that a node there has reported
    uint64_t rival                # that of a cluster to which the client does not move through this endpoint; 0: none
    EndpointError last_error

# Adds the endpoint if it is not known yet. Returns its number, or -1 if there are too many.
cdef int endpoint_add(ClientLoop *loop, const char *text, size_t length, bint configured) except -2 nogil
# Starts a lookup of the host name, or a connection in a free slot.
cdef int endpoint_connect(ClientLoop *loop, uint32_t number, uint64_t now) except -1 nogil
# Records the error and schedules the next attempt.
cdef int endpoint_fail(ClientLoop *loop, uint32_t number, uint8_t error, int32_t detail, uint64_t now) except -1 nogil
# Connects to the hosts whose lookups have ended.
cdef int endpoints_take_lookups(ClientLoop *loop, uint64_t now) except -1 nogil
cdef void endpoints_close(ClientLoop *loop) noexcept nogil

# connections.pxi: connections to nodes, from hello to close

cdef enum:
    CONNECTION_FREE = 0
    CONNECTION_CONNECTING
    CONNECTION_GREETING  # the hello is sent, the welcome has not arrived
    CONNECTION_OPEN

cdef enum:
    OUTPUT_MAX = 8388608      # bytes queued on one connection; one more request may go beyond
    LEADERLESS_US = 500000    # after so long without any leader, older reports and other nodes are tried too
    TOKEN_SLOTS = 16          # poller token: TOKEN_SLOTS + slot in the lower half, the generation in the upper half

cdef cppclass NodeConnection(Stream):
    uint8_t state
    uint32_t generation      # of the slot: an event for its previous connection is ignored
    int endpoint
    uint64_t node            # known once the connection is open
    uint64_t deadline        # for connecting, for the welcome, and for the rest of an incomplete frame; 0: none
    int32_t error            # errno that ended it, or -1: see the endpoint's last_error. Received frames are still processed
    vector[uint8_t] input
    size_t input_begin       # bytes from here to input_end are not decoded yet
    size_t input_end
    uint64_t bytes_written   # since the connection was opened
    uint32_t in_flight       # requests without a reply
    uint32_t in_flight_short # those of them that are not long polls
    uint64_t received_at     # the last byte from the node
    uint64_t waiting_since   # nothing was received since then, although a request is in flight
    uint64_t used_at
    cbool is_founded         # the node has shown the fingerprint of the client's cluster
    cbool has_answered       # at least one request
    cbool probed             # a probe was sent, and nothing was received since
    uint64_t lagging_until   # the node did not answer a local read in time: until then, others get local reads
    uint32_t verify_round    # the first round of verification after it was opened; 0: the client had seen no revision

# Returns the slot of the open connection to a node, or -1.
cdef int connection_to(ClientLoop *loop, uint64_t node) noexcept nogil
cdef int count_open(ClientLoop *loop) noexcept nogil
# Records the leader and term that a node reported. Returns 1 if they are new.
cdef int update_leadership(ClientLoop *loop, uint64_t leader, uint64_t term, uint64_t reporter, uint64_t now) except -1 nogil
# Opens the connections that are needed and closes idle ones. Returns when to call it again.
cdef uint64_t connections_maintain(ClientLoop *loop, uint64_t now) except? 0 nogil
# Processes an event of the poller. Returns the slot, or -1 if there is nothing to decode.
cdef int connections_ready(ClientLoop *loop, uint64_t token, uint32_t ready, uint64_t now) except -2 nogil
# Reads what TLS has buffered for a slot of ClientLoop.unread.
cdef int connection_read_buffered(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil
# Decodes up to the next reply to a request. Returns 1, or 0 if no reply is complete.
cdef int connection_next_reply(ClientLoop *loop, uint32_t slot, uint64_t now, frame *reply) except -1 nogil
cdef int connection_queue_flush(ClientLoop *loop, uint32_t slot) except -1 nogil
cdef int connections_flush(ClientLoop *loop, uint64_t now) except -1 nogil
# Closes a connection that has no requests in flight, and records why. ERROR_NONE: it is not needed.
cdef int connection_close(ClientLoop *loop, uint32_t slot, uint8_t error, int32_t detail, uint64_t now) except -1 nogil
cdef void connections_close(ClientLoop *loop) noexcept nogil

# inflight.pxi: requests from the queue to their answers

cdef enum:
    ROUTE_LEADER = 0
    ROUTE_FOLLOWER  # for local reads: a node that does not lead, if one is connected
    ROUTES

cdef cppclass InflightRequest:
    cbool used
    uint8_t kind
    uint8_t route
    uint8_t refusal           # the outcome with which a node refused it last; 0: none
    uint32_t generation       # changes whenever it is sent again, so that a late reply to the earlier one is ignored
    uint8_t connections_lost  # while it was in flight on them
    uint32_t verify_round     # ClientLoop.verify_round when the request arrived
    uint64_t min_revision     # of a linearizable read: ClientLoop.revision when it was sent; a lower reply shows a restore
    int connection            # the slot; -1: it waits for a connection
    uint64_t output_end       # position in the connection's stream: if this byte was not written, no node has the request
    uint64_t sent_at
    uint64_t expires_at
    Request *request          # one reference; NULL: a request of the loop itself

cdef int inflight_add(ClientLoop *loop, Request *request) except -1 nogil
cdef bint inflight_has_room(ClientLoop *loop) noexcept nogil
# Takes requests from the queue.
cdef int inflight_take(ClientLoop *loop, uint64_t now) except -1 nogil
# Sends the waiting requests that have a connection.
cdef int inflight_send_waiting(ClientLoop *loop, uint64_t now) except -1 nogil
cdef int inflight_reply(ClientLoop *loop, uint32_t slot, const frame *reply, uint64_t now) except -1 nogil
# There is no memory for the reply that is arriving: its request fails, and the connection must be closed.
cdef int inflight_reply_dropped(ClientLoop *loop, uint32_t slot) except -1 nogil
# Sends the requests of a lost connection again where that is safe, and fails the others.
cdef int inflight_connection_lost(ClientLoop *loop, uint32_t slot, uint64_t now) except -1 nogil
# Sends reads to the new leader: the old one may never answer.
cdef int inflight_leader_changed(ClientLoop *loop, uint64_t old_leader, uint64_t now) except -1 nogil
# Probes nodes that owe a reply, and closes connections to those that do not answer. Returns when to call it again.
cdef uint64_t inflight_check_connections(ClientLoop *loop, uint64_t now) except? 0 nogil
cdef uint64_t inflight_deadline(ClientLoop *loop, uint64_t now) noexcept nogil
cdef int inflight_expire(ClientLoop *loop, uint64_t now) except -1 nogil
# Ends the long polls whose callers have given up, here and on their nodes.
cdef int inflight_withdraw(ClientLoop *loop, uint64_t now) except -1 nogil
cdef void inflight_stop(ClientLoop *loop) noexcept nogil

# revision.pxi: does the cluster still have the history that the client has seen?

cdef struct Rollback:
    uint64_t seen   # the client's newest revision
    uint64_t found  # the lower revision that a barrier then returned

# Sends a barrier to the leader, if one is needed.
cdef int verify_revision(ClientLoop *loop, uint64_t now) except -1 nogil

# session_driver.pxi: the way of client sessions to the leader

# Lets them send, and tells them when the way changes.
cdef int client_sessions_turn(ClientLoop *loop, uint64_t now) except -1 nogil
# When client sessions have something to do; at once if they can send.
cdef uint64_t client_sessions_due(ClientLoop *loop) noexcept nogil
# The function of SessionDriver.
cdef int client_session_send(void *context, Request *request) except -1 nogil

# loop.pxi: the native thread of a client

cdef cppclass KnownMember:
    uint64_t id
    uint8_t flags  # 1: voter
    string name
    string address

cdef cppclass ClientStats:
    uint64_t in_flight
    uint64_t waiting
    uint64_t connections
    uint64_t output_bytes
    uint64_t turns
    uint64_t requests
    uint64_t replies
    uint64_t retries
    uint64_t expired
    uint64_t connections_lost
    uint64_t connected
    uint64_t attempts
    uint64_t leader_changes
    uint64_t bytes_sent
    uint64_t bytes_received
    uint64_t client_sessions
    uint64_t client_session_commands
    uint64_t client_session_sent
    uint64_t client_session_retries
    uint64_t client_sessions_lost
    uint64_t client_sessions_renewed

# What Python threads can read; written at the end of a turn.
cdef cppclass PublishedState:
    uint64_t leader
    uint64_t term
    uint64_t revision
    uint8_t[16] cluster
    cbool cluster_known
    cbool connected                    # a leader is known, and a connection is open
    vector[KnownMember] members
    vector[Endpoint] endpoints         # those in use, without what they own
    vector[uint64_t] connected_nodes
    ClientStats stats

# What the client of a forked child begins with (forks.pxi).
cdef cppclass KnownCluster:
    cbool has_id
    uint8_t[16] id
    uint64_t fingerprint
    vector[KnownMember] members

cdef cppclass ClientLoop:
    # Constant after start.
    poller *poll
    mailbox *mail                      # Request pointers, one reference each
    pthread_t thread
    int pid
    cbool running                      # used by the Python handle only
    cbool follow_members               # connect to members that the user did not configure
    cbool wants_follower               # keep a connection to a node that does not lead
    int stopping                       # atomic; set by the Python handle
    int failed                         # atomic; set by the thread once its exception can be read
    int ended                          # atomic; set by the thread when all requests are answered
    tls_secret *secret                 # one reference; read again before each connection. NULL: nothing is encrypted
    vector[uint8_t] hello              # payload; the cluster in it is filled in once it is known

    uint8_t[16] cluster                # zeros: any cluster, until the first welcome
    cbool cluster_known
    uint64_t fingerprint               # of the cluster's founding (foundings.pxi); 0: not known yet
    uint64_t left_fingerprint          # of the cluster that this one has replaced
    cbool has_foreign_revision         # the revision is of the cluster that was left, and the sessions are not given up yet
    int has_met_rival                  # atomic: a second cluster has answered
    string rival_address               # where; constant from then on
    cbool has_logged_rival             # under the lock
    vector[Endpoint] endpoints         # reserved for ENDPOINTS_MAX: pointers into it stay valid
    vector[NodeConnection] connections # CONNECTIONS_MAX slots
    vector[uint32_t] unflushed         # slots with output
    vector[uint32_t] unread            # slots for which TLS has buffered input, which the poller does not report
    uint64_t random
    uint64_t next_attempt_at           # attempts follow one another, at once after a failure
    cbool secret_refused               # an attempt failed in this turn because of the secret
    uint64_t leaderless_since          # 0: the leader is known and connected

    # As nodes reported it.
    uint64_t leader
    uint64_t term
    uint64_t members_term
    uint64_t members_applied
    vector[KnownMember] members
    int follower_connection            # the slot for ROUTE_FOLLOWER, or -1
    uint64_t[2] paused_until           # by route: nothing is sent after a refusal, until this time or a new leader

    vector[InflightRequest] inflight
    vector[uint32_t] free_inflight
    deque[uint64_t] waiting[2]         # by route: ids of requests that wait for a connection; some may be over
    uint64_t expiry_at                 # no request expires earlier
    uint32_t given_up                  # requests_given_up() when long polls were withdrawn last
    uint64_t withdrawn_at
    # The newest revision in any reply. Local reads never return an older state, unless the cluster has gone back.
    uint64_t revision                  # atomic
    uint64_t confirmed_at              # atomic: that revision has all that was acknowledged before this time; 0: unknown
    cbool was_nudged                   # a caller has sent a request itself since the last wait began
    cbool has_failed_helper            # that has raised an exception, which ends the loop
    cbool revision_unverified          # a barrier has to be sent
    uint32_t verify_round              # how many were sent
    uint32_t verified_round            # the last one that client sessions need not wait for any more
    uint32_t failed_round              # the last one that found another history
    int verify_connection              # the slot of the last one
    uint64_t rollbacks                 # atomic: how often the cluster was found to have gone back
    cbool leader_suspect               # the leader was lost or refused a request, and nothing has confirmed one since
    cbool was_connected                # as the last event said

    ClientSessions *client_sessions    # owned
    EventQueue *events                  # owned
    SessionDriver driver
    # The way to the leader that client sessions were told of.
    int client_sessions_connection
    uint32_t client_sessions_generation
    uint64_t client_sessions_leader
    uint64_t client_sessions_term
    uint64_t client_sessions_retry_at  # there was no memory to send a command; 0: there was
    ClientStats stats
    uint64_t check_at                  # when connections and endpoints have to be checked
    cbool topology_changed             # since it was published

    # Shared, under the lock.
    pthread_mutex_t lock
    pthread_cond_t changed             # the leader, the state or the topology changed, or the thread ended
    PublishedState published
    Rollback unlogged                  # the last rollback, until a Python thread logs it; else zeros. `seen` is also atomic

    # Read without the lock, and only in a forked child.
    KnownCluster known[2]              # the thread fills one of them, and then points to it
    uint64_t newest_known              # atomic: 0 or 1

# Initializes what the loop owns. The caller sets the rest.
cdef int loop_init(ClientLoop *loop) except -1
cdef int loop_start(ClientLoop *loop) except -1
# Answers all requests and ends the thread. Call it without the GIL, which the thread may need.
cdef void loop_stop(ClientLoop *loop) noexcept nogil
cdef void loop_destroy(ClientLoop *loop) noexcept nogil
