# distutils: language = c++
# distutils: sources = csrc/buffer.c csrc/mailbox.c csrc/poller.c
"""Sessions without a cluster and without a clock: a test reads what they send, and supplies the results.

Runs the same native rules as a node or a client, in the calling thread. Knows nothing of what a cluster would answer.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libcpp.map cimport map as ordered_map

from quorate._csrc cimport buffer_from
from cython.operator cimport dereference
from quorate.engine._engine cimport *


OUTCOMES = (
    "pending", "done", "no_leader", "not_leader", "overloaded", "transferring", "disk_full", "stalled", "replaced",
    "refused", "stopped_before", "connection_lost", "expired", "stopped_after", "unreachable", "malformed",
    "session_lost_before", "session_lost_after", "not_sent", "rejected", "denied",
)  # fmt: skip


class Came(Exception):
    """What a pending question of a rig came to, if it is not done: ``outcome`` is a name of OUTCOMES, or a number."""

    def __init__(self, outcome):
        super().__init__(OUTCOMES[outcome] if outcome < len(OUTCOMES) else str(outcome))
        self.outcome = str(self)


cdef struct Under:
    uint64_t last
    uint64_t room
    ordered_map[uint64_t, Request *] *way


cdef int rig_sends(void *context, Request *request) except -1 nogil:
    cdef Under *under = <Under *>context
    if under.room == 0:
        return 0
    under.room -= 1
    under.last += 1
    under.way[0][under.last] = request
    return 1


@cython.final
cdef class SessionRig:
    """An engine of sessions whose time (microseconds) and cluster are the caller's. One thread."""

    cdef ClientSessions *client_sessions
    cdef EventQueue *event_queue
    cdef mailbox *mail
    cdef poller *poll
    cdef SessionDriver driver
    cdef Under under
    cdef ordered_map[uint64_t, Request *] way
    cdef int ended
    cdef public uint64_t now
    cdef object __weakref__

    def __cinit__(self, *, uint64_t seed=1):
        self.now = 1_000_000
        self.event_queue = event_queue_new()
        self.client_sessions = client_sessions_new(self.event_queue, seed)
        self.mail = mailbox_new(4096)
        self.poll = poller_new(8)
        if self.mail == NULL or self.poll == NULL:
            raise MemoryError
        self.under.last = 0
        self.under.way = &self.way
        self.driver.context = &self.under
        self.driver.send = rig_sends

    def __dealloc__(self):
        if self.client_sessions != NULL:
            self.halt()
            client_sessions_free(self.client_sessions)
            event_queue_free(self.event_queue)
        if self.mail != NULL:
            mailbox_free(self.mail)
        poller_free(self.poll)

    cdef int halt(self) except -1:
        while not self.way.empty():
            self.answer_one(dereference(self.way.begin()).first, OUTCOME_CONNECTION_LOST, NULL)
        client_sessions_stopped(self.client_sessions)
        self.take(0)
        return 0

    cdef int take(self, uint64_t expires_at) except -1:
        """What was handed in comes to the sessions, and its time counts from the rig's."""
        cdef Request *request
        while True:
            request = <Request *>mailbox_take(self.mail)
            if request == NULL:
                return 0
            request.expires_at = expires_at
            client_sessions_take(self.client_sessions, request, self.now)

    cdef int answer_one(self, uint64_t key, uint8_t outcome, buffer *result) except -1:
        cdef Request *request = self.way[key]
        self.way.erase(key)
        request_answer(request, outcome, 1, 1, 1, result)
        return 0

    def describe(self, uint8_t outcome, uint64_t leader):
        return client_session_error(outcome) or Came(outcome)

    def client_session(self, double ttl, double timeout, margin=None):
        """Opens a session; ``timeout`` in seconds of the rig's time."""
        handle = client_session_open(self, self.mail, self.poll, &self.ended, self.describe, ttl, b"rig", margin,
                                     1.0, 0)
        self.take(self.now + <uint64_t>(timeout * 1e6))
        return handle

    def submit(self, ClientSession client_session not None, bytes command not None, double timeout):
        answer = client_session.submit(command, 1.0)
        self.take(self.now + <uint64_t>(timeout * 1e6))
        return answer

    def submit_many(self, ClientSession client_session not None, list commands not None, double timeout):
        answer = client_session.submit_many(commands, 1.0)
        self.take(self.now + <uint64_t>(timeout * 1e6))
        return answer

    def close(self, ClientSession client_session not None, double timeout):
        answer = client_session.close(1.0)
        self.take(self.now + <uint64_t>(timeout * 1e6))
        return answer

    def limit(self, ClientSession client_session not None, double seconds):
        """A limit in seconds of the rig's time; below 0: none."""
        client_session.limit_to(self.now + <uint64_t>(seconds * 1e6) if seconds >= 0 else <uint64_t>-1)
        self.take(0)

    def collect(self):
        """What handles asked for by being dropped."""
        self.take(<uint64_t>-1 // 2)

    def deadline_of(self, ClientSession client_session not None):
        """Until when a session is certainly alive, in the rig's time; 0 if it is not."""
        return client_session_deadline(client_session.native)

    def run(self, uint64_t room=1_000_000):
        """One turn with room for so many sendings: [(key, kind, bytes)] of what was sent."""
        cdef uint64_t before = self.under.last
        cdef uint64_t key
        cdef Request *request
        self.under.room = room
        client_sessions_run(self.client_sessions, &self.driver, self.now)
        sent = []
        for key in range(before + 1, self.under.last + 1):
            if self.way.count(key):
                request = self.way[key]
                sent.append((key, request.kind, PyBytes_FromStringAndSize(
                    <const char *>request.command.bytes, request.command.length)))
        return sent

    def body(self, uint64_t key):
        """The bytes of a sending as they are now, which others share."""
        if not self.way.count(key):
            raise KeyError(key)
        return PyBytes_FromStringAndSize(<const char *>self.way[key].command.bytes, self.way[key].command.length)

    def answer(self, uint64_t key, str outcome not None, bytes result=None):
        """Supply the result of a request once; ``outcome`` is a name of OUTCOMES."""
        cdef buffer *payload = NULL
        if not self.way.count(key):
            raise KeyError(key)
        if result is not None:
            payload = buffer_from(PyBytes_AS_STRING(result), <uint32_t>PyBytes_GET_SIZE(result))
        self.answer_one(key, OUTCOMES.index(outcome), payload)

    def connected(self, bint yes):
        """There is a leader to send to, perhaps another one; or there is none."""
        client_sessions_connected(self.client_sessions, yes, self.now)

    @property
    def deadline(self) -> int:
        """When :meth:`run` has to be called at the latest, in the rig's time."""
        return client_sessions_deadline(self.client_sessions)

    @property
    def figures(self) -> dict:
        return {"open": self.client_sessions.all.size(), "queued": self.client_sessions.queued, "sent": self.client_sessions.sent,
                "again": self.client_sessions.again, "restarts": self.client_sessions.restarts, "lost": self.client_sessions.lost}

    def events(self):
        return event_queue_wait(self.event_queue, 0.0, {})

    def stop(self):
        """The engine's end: answers everything."""
        self.halt()
