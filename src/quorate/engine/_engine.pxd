"""The native interface of the engine, for the files of this package and for nodes and clients.

The structs and functions are listed by file, in the order in which ``_engine.pyx`` includes the files. Times are microseconds
of ``clock_microseconds()``, unless a name says otherwise. Every field of a new struct is zero, unless a function sets it.
"""

from libc.math cimport INFINITY
from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t, uint8_t
from libcpp cimport bool as cbool
from libcpp.deque cimport deque
from libcpp.pair cimport pair
from libcpp.set cimport set as ordered_set
from libcpp.vector cimport vector
from quorate._csrc cimport (
    buffer, load_le16, load_le32, load_le64, sink, sink_free, store_le16, store_le32, store_le64,
)
from quorate._posix cimport *
from quorate.engine._csrc cimport *

cdef extern from *:
    """
    static const uint64_t NEVER = UINT64_MAX;
    """
    const uint64_t NEVER  # a time

# The wire format: what the frames of csrc/frame.h contain (docs/internals/formats.md). Members and clients connect to the same
# port; the first frame tells them apart.

cdef enum: # FrameKind
    KIND_HELLO = 1    # between members: u8 version, 16 bytes cluster, u64 node, u64 incarnation, u64 wanted node, u64 index of
                      # its newest configuration, u16 + name and address, u32 process, u64 start of the process (0: unknown)
    KIND_RAFT = 2     # a message of the protocol
    KIND_CLIENT = 3   # hello of a client: u8 version, 16 bytes cluster (zeros: any), 16 bytes nonce, u32 process, u64 start of
                      # the process (0: unknown), u8 + label
    KIND_WELCOME = 4  # u8 version, 16 bytes cluster, u64 node, u64 leader or 0, u64 term, u64 applied, u16 members, each: u64 id,
                      # u8 + name, u8 + address, u8 flags (1: voter)
    KIND_ASK = 5      # a request: u64 id, u32 timeout in ms, u8 RequestKind, body
    KIND_ANSWER = 6   # a reply: u64 id, u8 Outcome, u64 index, u64 term, u64 leader, result
    KIND_NEWS = 7     # as WELCOME, when the leader, the term or the members have changed
    KIND_RENEW = 8    # between members: u64 id, body of REQUEST_RENEW
    KIND_RENEWED = 9  # between members: u64 id, u8 Outcome, result
    KIND_REFUSAL = 10 # u8 reason, u8 + text; from a member also u64 index of its committed configuration. Then the sender closes
                      # the connection
    KIND_GOODBYE = 11 # between members: the sender stops, and has answered everything that it received
    KIND_PROOF = 12   # the secret was replaced. From the accepting side, empty: prove that you have the new one. From the
                      # connecting side: 32 bytes proof, its new identity. Back: 32 bytes proof

cdef enum: # why a member refuses another one
    REFUSAL_CLUSTER = 1
    REFUSAL_VERSION = 2
    REFUSAL_TOO_MANY = 3
    REFUSAL_RECEIVER = 4     # the hello is for another node
    REFUSAL_NOT_MEMBER = 5   # or not any more
    REFUSAL_INCARNATION = 6  # that member had other data
    REFUSAL_SECRET = 7       # connections must be encrypted

cdef enum: # why a node refuses a client
    TURNED_CLUSTER = 1
    TURNED_VERSION = 2
    TURNED_TOO_MANY = 3
    TURNED_SECRET = 7
    TURNED_MALFORMED = 16
    TURNED_TOO_LARGE = 17
    TURNED_STUCK = 18

cdef enum:
    CLIENT_VERSION = 1

cdef enum: # RequestKind
    REQUEST_PROPOSE = 1  # an encoded command
    REQUEST_READ = 2     # a barrier
    REQUEST_QUERY = 3
    REQUEST_WATCH = 4
    REQUEST_AWAIT = 5
    REQUEST_RENEW = 6
    REQUEST_STATUS = 7
    REQUEST_MEMBERS = 8
    REQUEST_CHANGE = 9
    REQUEST_TRANSFER = 10
    REQUEST_WITHDRAW = 11  # long polls whose callers have given up; sent by the loop of a client
    # From here on, they never leave the process: requests of Python threads to a client session.
    REQUEST_SESSION_OPEN = 200     # answered with the result of opening it
    REQUEST_SESSION_COMMAND = 201  # tag: how many bytes of its result the cluster may retain, and TAG_LINGERS
    REQUEST_SESSION_BATCH = 202    # a CommandBatch
    REQUEST_SESSION_CLOSE = 203    # answered when the session has ended
    REQUEST_SESSION_LIMIT = 204    # the time limit has changed; there is no answer

cdef enum: # Outcome. A new one gets the next number.
    OUTCOME_PENDING = 0
    OUTCOME_DONE = 1
    # Proven not to have happened: nothing was appended, or it was replaced before it was committed.
    OUTCOME_NO_LEADER = 2
    OUTCOME_NOT_LEADER = 3
    OUTCOME_OVERLOADED = 4
    OUTCOME_TRANSFERRING = 5
    OUTCOME_DISK_FULL = 6
    OUTCOME_STALLED = 7
    OUTCOME_REPLACED = 8
    OUTCOME_REFUSED = 9
    OUTCOME_STOPPED_BEFORE = 10
    # Sent, and the outcome is unknown.
    OUTCOME_CONNECTION_LOST = 11
    OUTCOME_EXPIRED = 12
    OUTCOME_STOPPED_AFTER = 13
    # Proven not to have happened, with a reason of its own.
    OUTCOME_UNREACHABLE = 14          # no node could be reached: the request never left the client
    OUTCOME_MALFORMED = 15            # not a valid request; the result may be a text that says why
    OUTCOME_SESSION_LOST_BEFORE = 16  # the session ended, and the command was not applied
    OUTCOME_SESSION_LOST_AFTER = 17   # the session ended, and whether the command was applied is unknown
    OUTCOME_NOT_SENT = 18             # earlier commands of the session were not answered in time
    OUTCOME_REJECTED = 19             # the result is a text that says why
    OUTCOME_DENIED = 20               # the client lacks a right; the result may be a text that says which
    OUTCOME_UNSUPPORTED = 21          # a command of a session is too new for the cluster; the result may be a text that says why
    OUTCOME_NO_TIME = 22              # the timeout ended before the command could be sent, although nothing held it up

# threads.pxi: native threads, and waiting for them

# Starts a thread that takes no signals, with a name of at most 15 bytes. It takes the GIL for a moment before and after `run`.
cdef int thread_start(pthread_t *thread, void (*run)(void *owner) noexcept nogil, void *owner, const char *name) except -1
# Takes the pending exception of this thread, or returns None.
cdef object take_exception()
# Stores the exception that ends this thread, until failure_forget. Other threads find it by the owner of the thread.
cdef void failure_keep(void *owner) noexcept nogil
cdef object failure_of(void *owner)
cdef int failure_forget(void *owner) except -1

cdef inline double seconds_since(uint64_t time_us) noexcept nogil:
    """Return the seconds since a time of clock_microseconds(). The time 0 is infinitely long ago."""
    return (clock_microseconds() - time_us) / 1e6 if time_us else INFINITY


# connection.pxi: the output of a connection

# What every kind of connection has.
cdef cppclass Stream:
    int fd                # -1: none. A forked child reads it too, and closes what it inherited.
    tls *encryption       # owned; NULL: not encrypted
    vector[uint8_t] out   # encoded frames
    size_t sent           # bytes of `out` that are sent
    cbool queued          # it is in its owner's list of connections with new output
    cbool blocked         # the last flush left output that the socket did not accept

# Appends a frame. Raises MemoryError; see output_fits.
cdef int output_frame(vector[uint8_t] *out, uint8_t kind, const void *payload, size_t length) except -1 nogil
# Writes as much as the socket accepts, and calls stream_watch. Returns the number of bytes, or -errno. Frees the memory of an
# empty buffer if it has more than `retained_max` bytes.
cdef int64_t stream_flush(Stream *stream, poller *poll, bint reading, size_t retained_max) noexcept nogil
# Tells the poller to report input if `reading`, and room for output if the stream is blocked.
cdef void stream_watch(const Stream *stream, poller *poll, bint reading) noexcept nogil

# events.pxi: events for the Python thread that runs callbacks

cdef enum: # EventKind
    EVENT_STATE = 1  # a: ConnectionState
    EVENT_LEADER     # a: id of the leader or 0, b: term
    EVENT_SESSION    # a: id of the client session, b: ClientSessionState

cdef enum: # ConnectionState, of a node or client to a leader
    STATE_SUSPENDED = 0
    STATE_CONNECTED
    STATE_STOPPED

cdef struct QueuedEvent:
    uint8_t kind
    uint64_t a
    uint64_t b

cdef cppclass EventQueue:
    pthread_mutex_t lock
    pthread_cond_t changed
    deque[QueuedEvent] events  # at most EVENTS_MAX
    cbool overflow             # events were dropped
    cbool has_reader           # without one, nothing is stored

cdef EventQueue *event_queue_new() except NULL
cdef void event_queue_free(EventQueue *queue) noexcept nogil
# May be called by any thread.
cdef void event_post(EventQueue *queue, uint8_t kind, uint64_t a, uint64_t b) noexcept nogil
# Makes the queue store events before its first read.
cdef void event_queue_keep(EventQueue *queue) noexcept nogil
# Returns the next events as tuples, or an empty list after `seconds`. `name_of` returns the name of a member by its id.
cdef list event_queue_wait(EventQueue *queue, double seconds, object name_of)

# outcomes.pxi: the exception for each outcome

cdef object outcome_error(uint8_t outcome, object leader)
# Only for the outcomes of client sessions; else returns None.
cdef object client_session_error(uint8_t outcome)
cdef object stopped_error(uint8_t outcome, str name, str state, object cause)

# requests.pxi: requests from Python threads to a native loop, and their answers

cdef cppclass CompletionList

# Every holder of a request has a reference: first the caller and the loop. The last one frees it.
cdef cppclass Request:
    uint32_t references  # atomic
    uint8_t kind         # RequestKind
    uint64_t expires_at  # the caller waits no longer
    buffer *command      # the body; one reference
    uint32_t process     # of the client, if it is known: its sessions end with it

    # For a native caller on the same thread: called once, when the outcome is written. It takes over the loop's reference.
    void (*callback)(Request *request) noexcept nogil
    # For a struct that extends this one: called for the last reference. It frees everything.
    void (*destroy)(Request *request) noexcept nogil
    void *owner             # for the two functions
    uint64_t tag            # for the owner
    const cbool *abandoned  # if it becomes true, the answer is not needed
    int is_given_up         # atomic: the caller has ended its wait with PendingReply.expire

    # For a caller that waits for a descriptor; under the lock.
    CompletionList *completions  # one reference
    void *handle                 # the PendingReply, which Completions keeps alive; the loop never uses it
    Request *next                # in the list of answered requests

    # Written once, by the loop or by PendingReply.expire, under the lock; `outcome` last.
    pthread_mutex_t lock
    pthread_cond_t answered
    uint8_t outcome
    uint64_t index
    uint64_t term
    uint64_t leader
    buffer *result               # one reference

# Returns a request with the references of the caller and of the loop. Takes over the command.
cdef Request *request_new(uint8_t kind, buffer *command, uint64_t expires_at) except NULL nogil
# The same for a struct that extends Request.
cdef void request_init(Request *request, uint8_t kind, buffer *command, uint64_t expires_at) noexcept nogil
cdef void request_release(Request *request) noexcept nogil
# Releases what a request owns, but not the struct itself: for `destroy`.
cdef void request_clear(Request *request) noexcept nogil
# Whether the request ends, releases or renews something. Such requests are accepted when the queue is almost full.
cdef bint request_frees(const Request *request) noexcept nogil
# Puts a request into the queue of a loop, and wakes the loop. Returns 0, or the outcome if the queue refused: then the loop's
# reference is dropped.
cdef uint8_t request_put(mailbox *mail, poller *poll, const int *ended, Request *request) noexcept nogil
# The same for a Python thread, which may have a Cork.
cdef uint8_t request_put_corked(object engine, mailbox *mail, poller *poll, const int *ended, Request *request)
# Writes the outcome, wakes the caller, and drops the loop's reference. Takes over `result`.
cdef void request_answer(
    Request *request, uint8_t outcome, uint64_t index, uint64_t term, uint64_t leader, buffer *result
) noexcept nogil
# Whether no caller needs the answer any more.
cdef bint request_abandoned(Request *request) noexcept nogil
# How many requests the callers in this process have given up. It wraps around; loops compare it to find when to look for them.
cdef uint32_t requests_given_up() noexcept nogil


# A request that Python has sent, and its answer.
cdef class PendingReply:
    cdef Request *request
    cdef object engine             # a node or client; keeps its loop alive
    cdef object describe           # method of the engine: returns the exception for an outcome
    cdef object attached           # the caller's object, for Completions
    cdef readonly double timeout
    cdef double grace              # seconds in which the loop answers an expired request

    cdef object value(self)        # of a request with OUTCOME_DONE
    cdef object error(self)        # of any other


# Sends a request of a Python thread. Takes over the command, even if it raises.
cdef PendingReply send_request(
    object engine, mailbox *mail, poller *poll, const int *ended, object describe, uint8_t kind, buffer *command,
    double timeout,
)


cdef class Cork:
    cdef object engine  # the one to wake; keeps its poller alive
    cdef poller *poll
    cdef bint reported  # `end` has returned True, and `flush` will be called

    cdef void hold_back(self, object engine, poller *poll)


# For native code that sends many requests itself.
cdef class RequestQueue:
    cdef object engine  # keeps the rest alive
    cdef mailbox *mail
    cdef poller *poll
    cdef const int *ended


cdef RequestQueue request_queue_of(object engine, mailbox *mail, poller *poll, const int *ended)

# completions.pxi: answers for a thread that waits for a descriptor, as an event loop does

# Shared by a Completions object and each attached request that is not answered. The last one closes the descriptors.
cdef cppclass CompletionList:
    uint32_t references  # atomic
    Request *head        # atomic: the newest answered request, with one reference each; only the whole list is taken
    int fd               # readable when the list is not empty
    int write_fd         # the same descriptor, if the system has eventfd

cdef extern from *:
    """
    /* Returns whether the list was empty. */
    template <class T> static inline bool list_push(T **head, T *item) {
        T *first = __atomic_load_n(head, __ATOMIC_RELAXED);
        do item->next = first;
        while (!__atomic_compare_exchange_n(head, &first, item, true, __ATOMIC_RELEASE, __ATOMIC_RELAXED));
        return first == nullptr;
    }
    template <class T> static inline T *list_take(T **head) { return __atomic_exchange_n(head, nullptr, __ATOMIC_ACQUIRE); }
    """
    bint list_push(Request **head, Request *request) noexcept nogil
    Request *list_take(Request **head) noexcept nogil  # newest first

# The request is answered. Takes over one reference to each.
cdef void completion_push(CompletionList *completions, Request *request) noexcept nogil


cdef class Completions:
    cdef CompletionList *answered
    cdef set pending               # attached replies; keeps them alive
    cdef object __weakref__

    cdef int add(self, PendingReply reply, object attached) except -1
    cdef Request *take_answered(self) noexcept

# The structs of client sessions. They belong to the thread of the loop, unless a comment says otherwise.

cdef enum: # ClientSessionState
    CLIENT_SESSION_OPENING = 0
    CLIENT_SESSION_OPEN
    CLIENT_SESSION_CLOSING  # once pending commands are answered, the session is ended
    CLIENT_SESSION_CLOSED   # ended by the client
    CLIENT_SESSION_LOST     # `loss` says why

cdef enum: # SessionLoss
    LOSS_NONE = 0
    LOSS_ENDED     # the cluster has ended the session
    LOSS_DEADLINE  # no renewal in time: the cluster may have ended it
    LOSS_REFUSED   # it was never opened; `open_result` says why
    LOSS_REWOUND   # the cluster has an older state of the session than before: it was restored from a backup
    LOSS_STOPPED   # the loop has ended
    LOSS_LIMIT     # the holder's time limit is reached

cdef enum: # CommandState
    COMMAND_WAITING = 0
    COMMAND_SENT
    COMMAND_DONE

cdef enum: # OutgoingPurpose
    OUTGOING_COMMAND = 0
    OUTGOING_OPEN
    OUTGOING_CLOSE
    OUTGOING_RENEWAL

cdef enum:
    SESSIONS_QUEUED_MAX = 262144  # commands in all sessions of a loop
    BATCH_COMMANDS_MAX = 65536

# Commands that a caller submits in one call.
cdef cppclass CommandBatch(Request):
    vector[buffer *] commands   # one reference each, until the session takes them
    vector[uint32_t] weights    # as SessionCommand.weight; empty if all are 0
    # Written by the loop before the outcome, one for each command.
    vector[buffer *] results    # one reference each, or NULL
    vector[uint8_t] outcomes
    size_t unanswered

cdef cppclass SessionCommand:
    buffer *command     # one reference
    cbool is_shared     # it was sent: other threads may read the bytes, so that a new number needs a copy
    Request *request    # one reference; NULL once answered. The commands of a batch share theirs
    uint32_t position   # in the batch
    uint32_t weight     # bytes of its result that the cluster may retain, at most
    uint8_t state       # CommandState
    uint32_t attempt    # the latest transmission; earlier ones can only bring a result
    uint16_t in_flight  # transmissions without an answer
    uint8_t refusal     # the last outcome that proves that a transmission had no effect
    cbool maybe_applied # the answer to a transmission was lost

cdef cppclass NativeSession
ctypedef NativeSession *SessionPointer

# A request that a session sends to the cluster. The driver answers it once, with request_answer.
cdef cppclass OutgoingRequest(Request):
    uint32_t attempt    # of the command or the session
    uint8_t purpose     # OutgoingPurpose
    uint64_t sent_at
    vector[SessionPointer] renewed  # the sessions of a renewal, each with one more `in_flight`

cdef cppclass ClientSessions

cdef cppclass NativeSession:
    uint32_t references       # atomic: the Python handle, the loop, and each request in the queue
    # Constant.
    uint64_t id               # in events
    uint32_t ttl_ms
    uint64_t ttl_us
    uint64_t margin_us        # the client gives the session up so long before the cluster may end it
    uint8_t label_length
    uint8_t[255] label
    # Atomic; written by the loop.
    uint8_t state             # ClientSessionState
    uint8_t loss              # SessionLoss
    uint64_t session_id       # in the cluster; 0 until it is open
    uint8_t has_commands      # false only if `commands` is empty
    uint64_t deadline         # the session is certainly alive until then; 0: it is not
    # Atomic; written by any thread.
    uint64_t limit            # the holder gives the session up at this time, even if it is renewed
    int dropped               # the Python handle is gone, and the queue had no room for the request to close the session

    ClientSessions *client_sessions
    uint8_t[16] nonce         # with which it is opened: a repeated request opens no second session
    cbool is_closing
    cbool has_request         # the request to open or to close the session is in flight
    cbool is_ready            # in ClientSessions.ready
    Request *open_request     # of the caller that waits for the session; one reference
    Request *close_request    # of the caller that waits for its end; one reference
    buffer *open_result       # one reference
    uint64_t opened_id        # the id in `open_result`, until the time was checked
    uint64_t open_sent_at     # when `nonce` was first sent; 0: not yet
    uint32_t attempt          # of opening or closing
    uint8_t refusal           # the last outcome that kept the session from sending
    cbool met_full_disk       # a command was refused for that since the session last sent

    # Invariant: commands[i] has the number first_number + i, for i < numbered. Everything before is answered.
    deque[SessionCommand] commands
    uint64_t first_number
    size_t numbered
    size_t next_to_send       # commands before it are sent or done
    size_t awaited            # commands whose caller waits
    uint64_t weight           # of the numbered commands
    uint64_t result_bytes     # about the largest body among the latest results
    uint32_t window           # how many results the cluster retains
    uint32_t in_flight        # requests without an answer

    uint64_t retry_at         # nothing is sent before
    uint64_t pause_us         # for which client_sessions_run sets `retry_at`
    uint64_t backoff_us       # the last pause; 0 after progress
    uint64_t expiry_at        # no command expires earlier
    uint64_t renew_at         # key in ClientSessions.renewals; 0: none
    uint64_t timer_at         # key in ClientSessions.timers; 0: none
    uint64_t linger_until     # when a command that waits for another one is sent alone; 0: none waits

ctypedef pair[uint64_t, SessionPointer] SessionTimer

# How the requests of sessions get to the cluster.
cdef cppclass SessionDriver:
    void *context
    # Returns 1 and will answer the request, but not before it returns. Or returns 0: there is no room now.
    int (*send)(void *context, Request *request) except -1 nogil

# The client sessions of one node or client.
cdef cppclass ClientSessions:
    EventQueue *events          # not owned; may be NULL
    cbool connected             # a leader can be reached
    cbool stopped
    uint64_t queued             # commands in all sessions
    ordered_set[SessionPointer] all
    deque[SessionPointer] ready # sessions that may have something to send
    ordered_set[SessionTimer] timers
    ordered_set[SessionTimer] renewals
    vector[OutgoingRequest *] spare
    uint64_t random
    # Statistics.
    uint64_t sent
    uint64_t again
    uint64_t restarts
    uint64_t lost
    uint64_t renewed
    uint64_t renewals_failed


# May be called by any thread.

cdef inline uint64_t client_session_deadline(const NativeSession *session) noexcept nogil:
    """Return until when the session is certainly alive, or 0."""
    return min(atomic_load64(&session.deadline), atomic_load64(&session.limit))

# request_window.pxi: the numbered commands of one session

# Adds the commands of a request.
cdef int window_add(ClientSessions *sessions, NativeSession *session, Request *request) except -1 nogil
# Answers a request whose commands were not added.
cdef void window_refuse(Request *request, uint8_t outcome) noexcept nogil
# Numbers the next command to send. Returns 0 if there is none now.
cdef int window_prepare_next(ClientSessions *sessions, NativeSession *session) except -1 nogil
# The driver has accepted it.
cdef void window_sent(NativeSession *session) noexcept nogil
# Processes the answer to a transmission. Returns LOSS_NONE, or why the session is lost. In that case, commands from
# `unapplied` on were not applied.
cdef int window_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission, uint64_t *unapplied
) except -1 nogil
# Sends all commands from this number on again.
cdef void window_resend(ClientSessions *sessions, NativeSession *session, uint64_t number) noexcept nogil
# Pauses before the next transmission, for longer each time until there is progress.
cdef void window_back_off(NativeSession *session, uint8_t outcome) noexcept nogil
# Answers callers whose time is over.
cdef int window_expire(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil
# Answers everything that is pending: with `not_applied` if that is proven, else with `unknown`. Commands are applied in order,
# so that none from `unapplied` on was applied.
cdef void window_end(
    ClientSessions *sessions, NativeSession *session, uint8_t not_applied, uint8_t unknown, uint64_t unapplied
) noexcept nogil

# session_keepalive.pxi: the life of one session

cdef void client_session_release(NativeSession *session) noexcept nogil
# Sets the state and posts an event.
cdef void client_session_set_state(ClientSessions *sessions, NativeSession *session, uint8_t state) noexcept nogil
# Ends the session here. For the last three arguments see window_end. The second call does nothing.
cdef void client_session_finish(
    ClientSessions *sessions, NativeSession *session, uint8_t state, uint8_t loss, uint8_t not_applied, uint8_t unknown,
    uint64_t unapplied,
) noexcept nogil
cdef void client_session_lose(
    ClientSessions *sessions, NativeSession *session, uint8_t loss, uint64_t unapplied
) noexcept nogil
cdef void client_session_closed(ClientSessions *sessions, NativeSession *session) noexcept nogil
# Return the command that opens or ends the session; one reference.
cdef buffer *encode_open(NativeSession *session) except NULL nogil
cdef buffer *encode_close(NativeSession *session) except NULL nogil
# Process the answers to them.
cdef void client_session_open_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission
) noexcept nogil
cdef void client_session_close_answered(
    ClientSessions *sessions, NativeSession *session, OutgoingRequest *transmission
) noexcept nogil
# Makes `opened_id` the session, unless it may have ended meanwhile: then another one is opened.
cdef int client_session_confirm(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil
# `result`: 0 renewed, 1 unknown session, else neither.
cdef void client_session_renewed(
    ClientSessions *sessions, NativeSession *session, uint8_t result, uint64_t sent_at
) noexcept nogil
cdef void client_session_limit_changed(ClientSessions *sessions, NativeSession *session, uint64_t now) noexcept nogil
# Takes over the request.
cdef void client_session_close(
    ClientSessions *sessions, NativeSession *session, Request *request, uint64_t now
) noexcept nogil
cdef int client_session_timer(ClientSessions *sessions, NativeSession *session, uint64_t now) except -1 nogil
cdef void client_session_schedule(ClientSessions *sessions, NativeSession *session, uint64_t now) noexcept nogil

# client_sessions.pxi: all client sessions of a loop
#
# A loop that drives client sessions
#
# - passes each request from REQUEST_SESSION_OPEN on to client_sessions_take;
# - calls client_sessions_run after that, at client_sessions_deadline, and at once while client_sessions_ready and it has room;
# - answers each request that its SessionDriver.send accepted once, with request_answer: with the outcome of a REQUEST_PROPOSE or
#   REQUEST_RENEW, or OUTCOME_CONNECTION_LOST if that is unknown;
# - calls client_sessions_connected when a leader can be reached, again for each new leader or term, and when none can be reached;
# - calls client_sessions_stopped at its end, when it has answered everything that it accepted.

cdef ClientSessions *client_sessions_new(EventQueue *events, uint64_t seed) except NULL
# Only after client_sessions_stopped.
cdef void client_sessions_free(ClientSessions *sessions) noexcept nogil
# Takes over the loop's reference.
cdef int client_sessions_take(ClientSessions *sessions, Request *request, uint64_t now) except -1 nogil
# Whether client_sessions_run may have something to send.
cdef bint client_sessions_ready(ClientSessions *sessions) noexcept nogil
# Returns when to call client_sessions_run at the latest.
cdef uint64_t client_sessions_deadline(ClientSessions *sessions) noexcept nogil
cdef int client_sessions_run(ClientSessions *sessions, SessionDriver *driver, uint64_t now) except -1 nogil
cdef int client_sessions_connected(ClientSessions *sessions, bint connected, uint64_t now) except -1 nogil
# Answers the callers that wait for a command or for a session to open, as if their time were over.
cdef int client_sessions_expire(ClientSessions *sessions) except -1 nogil
# Answers everything. Later requests are answered at once.
cdef void client_sessions_stopped(ClientSessions *sessions) noexcept nogil

# client_session.pxi: the Python class for a client session


cdef class ClientSession:
    cdef NativeSession *native
    cdef object engine        # keeps the next three alive
    cdef mailbox *mail
    cdef poller *poll
    cdef const int *ended
    cdef object describe
    cdef PendingReply closing
    cdef unsigned long generation
    cdef readonly PendingReply opening
    cdef object __weakref__

    cdef bint alive(self) noexcept
    cdef int check_process(self) except -1
    cdef int put(self, Request *request) except -1
    # At a time of clock_microseconds(), or NEVER.
    cdef int limit_to(self, uint64_t at) except -1
    cdef PendingReply send(self, Request *request, double timeout)


# `margin`: seconds or None; `timeout`: for opening it; `process_mark`: of a process whose exit ends it, FULL_LEASE_MARK or 0.
cdef ClientSession client_session_open(
    object engine, mailbox *mail, poller *poll, const int *ended, object describe, double ttl, bytes label,
    object margin, double timeout, uint64_t process_mark,
)

# secret.pxi: secrets, and encrypted connections for Python


cdef class Secret:
    cdef tls_secret *native
    cdef readonly str path
