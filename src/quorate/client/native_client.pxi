"""The Python class for a client: the handle of its native thread.

It has the same methods as the handle of a node in this process, so that the code above can use either. This file checks
arguments, describes errors, and ends the thread with the interpreter or in a forked child.
"""

cdef enum:
    QUEUE_MAX = 32768
    DESCRIPTORS_MAX = 32

cdef double REPLY_GRACE_SECONDS = 1.0  # the loop ends a request in time, but the process may have been paused

_running = weakref.WeakSet()  # clients whose thread runs


# Endpoint errors


cdef bint is_permanent(const EndpointError *error) noexcept nogil:
    """Whether another attempt will hardly end differently."""
    if error.kind == ERROR_REFUSED:
        return error.detail in (TURNED_CLUSTER, TURNED_VERSION, TURNED_SECRET)
    return error.kind in (ERROR_PROTOCOL, ERROR_NEWER, ERROR_CLUSTER) or is_secret_error(error)


cdef str describe_endpoint_error(const EndpointError *error):
    if error.kind == ERROR_LOOKUP:
        return f"host not found: {lookup_text(error.detail).decode(errors='replace')}"
    if error.kind == ERROR_ADDRESS:
        return "invalid address"
    if error.kind == ERROR_CONNECT:
        return os.strerror(error.detail).lower()
    if error.kind == ERROR_CONNECT_TIMEOUT:
        return "no connection in time; check that the host is up and that no firewall is in the way"
    if error.kind == ERROR_WELCOME_TIMEOUT:
        return "accepts connections but does not answer; check that a Quorate node listens there"
    if error.kind == ERROR_PROTOCOL:
        return "peer is not a Quorate node; check the port"
    if error.kind == ERROR_NEWER:
        return "speaks a newer version of the protocol; upgrade this program"
    if error.kind == ERROR_DAMAGED:
        return "sent damaged data"
    if error.kind == ERROR_CLUSTER:
        return "belongs to another cluster"
    if error.kind == ERROR_FOUNDING:
        return "belongs to a second cluster with the same id; see `quorate status`"
    if error.kind == ERROR_REFUSED:
        return f"refused the client: {error.text.decode(errors='replace')}"
    if error.kind == ERROR_LOST and error.detail == TLS_REFUSED:
        return REFUSED
    if error.kind == ERROR_LOST and error.detail == TLS_PLAIN:
        return PLAIN
    if error.kind == ERROR_LOST:
        return "closed the connection" if error.detail == EPIPE else os.strerror(error.detail).lower()
    if error.kind == ERROR_UNRESPONSIVE:
        return "stopped answering"
    return "connecting" if error.kind == ERROR_UNTRIED else "connected"


def full_lease_session(node, double ttl, bytes label not None, double timeout):
    """Open a session on a node in this process, without the mark by which other nodes end it when the process exits."""
    cdef RequestQueue queue = node.request_queue()
    return client_session_open(node, queue.mail, queue.poll, queue.ended, node.describe, ttl, label, None, timeout, FULL_LEASE_MARK)


@cython.final
cdef class NativeClient:
    """A client of a cluster over the network. Its thread starts at once, and connects and reconnects by itself.

    * ``addresses``: some of the nodes, as ``host:port``, ``[IPv6]:port`` or ``unix:/path``. They report the others.
    * ``cluster``: 16 bytes; nodes of other clusters are refused. None: accept the cluster of the first node that answers.
    * ``label``: shown in the status and the logs of nodes, at most 255 bytes.
    * ``near``: keep a connection to a node that does not lead, for local reads.
    * ``follow``: also connect to members that are not in ``addresses``.
    * ``secret``: proves the client's identity, and encrypts every connection.
    * ``anonymous``: do not identify this process, so that no node ends the client's sessions when it exits.
    * ``parent``: a client of the process from which this one was forked. If it has the same addresses, this client begins with
      the members and the cluster's id that it had learned.

    Raises ConfigError for invalid addresses, and InvalidArgument for other invalid arguments. All threads may use it. A forked
    child cannot.
    """

    cdef ClientLoop *loop
    cdef object failure
    cdef cython.pymutex closing
    cdef object closing_thread  # its id, during close()
    cdef bint closed
    cdef bint forked
    cdef uint64_t session_mark  # for the nonces of its sessions; 0: none
    cdef object __weakref__
    cdef readonly tuple addresses
    cdef readonly str label
    cdef readonly object secret  # Secret or None

    def __cinit__(
        self, addresses, *, cluster=None, label="", bint near=True, bint follow=True, Secret secret=None, bint anonymous=False,
        NativeClient parent=None,
    ):
        cdef ClientLoop *loop
        cdef bytes encoded_address
        given = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        if not given:
            raise ConfigError("no address given: expected host:port, [IPv6]:port or unix:/path of at least one node")
        if len(given) > limits.MEMBERS_MAX:
            raise ConfigError(f"too many addresses: {len(given)} given, at most {limits.MEMBERS_MAX} are allowed; "
                              "a few are enough")
        self.addresses = tuple(str(parse_address(address)) for address in given)
        encoded_label = os.fsencode(label) if isinstance(label, str) else bytes(label)
        if len(encoded_label) > limits.LABEL_BYTES_MAX:
            raise InvalidArgument(f"label too long: {len(encoded_label)} bytes, at most {limits.LABEL_BYTES_MAX} are allowed")
        if cluster is not None and (not isinstance(cluster, bytes) or len(cluster) != 16):
            raise InvalidArgument(f"invalid cluster id {cluster!r}: expected 16 bytes")
        self.label = encoded_label.decode(errors="replace")
        nonce = os.urandom(16)
        self.loop = loop = new ClientLoop()
        loop.random = int.from_bytes(nonce[:8], "little") | 1
        loop_init(loop)
        loop.pid = own_pid
        loop.wants_follower = near
        loop.follow_members = follow
        self.secret = secret
        if secret is not None:
            loop.secret = tls_secret_retain(secret.native)
        birth = 0 if anonymous else own_birth()
        # A node cannot watch its own process, in which a shared node has clients too. So sessions have the process's
        # mark, as mark_of_process() computes it, and other nodes or the node's next process can end them.
        process_mark = birth ^ os.getpid() if birth else 0
        self.session_mark = FULL_LEASE_MARK if anonymous else process_mark
        hello = (bytes([CLIENT_VERSION]) + (cluster or bytes(16)) + nonce + os.getpid().to_bytes(4, "little")
                 + birth.to_bytes(8, "little") + bytes([len(encoded_label)]) + encoded_label)
        loop.hello.resize(len(hello))
        memcpy(loop.hello.data(), <const char *> (<bytes> hello), len(hello))
        if cluster is not None:
            memcpy(loop.cluster, <const char *> (<bytes> cluster), 16)
            loop.cluster_known = True
        # Each client begins with another address, so that they spread over the nodes.
        first = int.from_bytes(nonce[8:], "little") % len(given)
        for address in self.addresses[first:] + self.addresses[:first]:
            encoded_address = os.fsencode(address)
            if (endpoint_add(loop, encoded_address, len(encoded_address), True) < 0
                    or loop.endpoints.back().last_error.kind == ERROR_ADDRESS):
                raise ConfigError(f"invalid address {address}: too long, or without a port to connect to")
        if parent is not None and parent.addresses == self.addresses and (parent.forked or parent.loop.pid != own_pid):
            inherit_cluster(loop, parent.loop)
        loop.mail = mailbox_new(QUEUE_MAX)
        loop.poll = poller_new(DESCRIPTORS_MAX)
        if loop.mail == NULL or loop.poll == NULL:
            raise MemoryError("cannot start the client: no memory for its request queue, or no free file descriptor")
        loop_start(loop)
        _running.add(self)

    def __dealloc__(self):
        if self.loop == NULL:
            return
        if self.forked or self.loop.pid != own_pid:
            return  # the thread runs in the parent; its data may be in any state here
        with nogil:
            loop_stop(self.loop)
            loop_destroy(self.loop)
        failure_forget(self.loop)
        if self.loop.mail != NULL:
            mailbox_free(self.loop.mail)
        poller_free(self.loop.poll)
        tls_secret_release(self.loop.secret)
        del self.loop

    cdef int check_process(self) except -1:
        if self.forked or self.loop.pid != own_pid:
            raise NodeFailed(
                f"this client belongs to process {self.loop.pid} and cannot be used in a forked child; connect after "
                "the fork",
                outcome=NotHappened("nothing was sent"))
        return 0

    cdef int report_rival(self) except -1:
        """Log once that a second cluster has answered."""
        pthread_mutex_lock(&self.loop.lock)
        cdef bint is_new = not self.loop.has_logged_rival
        self.loop.has_logged_rival = True
        pthread_mutex_unlock(&self.loop.lock)
        if is_new:
            log_rival((<bytes> self.loop.rival_address).decode(errors="replace"))
        return 0

    cdef int report_rollback(self) except -1:
        """Log a rollback once, in the first Python thread that comes by. The native thread must not run Python code."""
        cdef Rollback rollback
        if flag_get(&self.loop.has_met_rival):
            self.report_rival()
        if not atomic_load64(&self.loop.unlogged.seen):
            return 0
        pthread_mutex_lock(&self.loop.lock)
        rollback = self.loop.unlogged
        atomic_store64(&self.loop.unlogged.seen, 0)
        pthread_mutex_unlock(&self.loop.lock)
        if rollback.seen:
            log_rollback(rollback.seen, rollback.found)
        return 0

    # Start and end

    def start(self):
        """Do nothing: the thread already runs. A node has the same method."""
        self.check_process()
        return self

    def anonymous_twin(self):
        """Return a new, anonymous client of the same cluster. It also knows the members that this one has found."""
        self.check_process()
        addresses = list(self.addresses)
        if self.loop.follow_members:
            addresses += [member[2] for member in self.members() if member[2] and member[2] not in self.addresses]
        return NativeClient(
            addresses[-limits.MEMBERS_MAX:], cluster=self.cluster, label=self.label.encode()[:limits.LABEL_BYTES_MAX],
            near=False, follow=self.loop.follow_members, secret=self.secret, anonymous=True,
        )

    def close(self):
        """Answer all requests, close the connections and end the thread. A second call does nothing."""
        if self.forked or self.loop.pid != own_pid:
            return
        if self.closing_thread == get_ident():
            return  # called by a signal handler that interrupted this method
        with self.closing:
            if self.closed:
                return
            self.closing_thread = get_ident()
            try:
                with nogil:
                    loop_stop(self.loop)
                self.take_failure()
                self.closed = True
                _running.discard(self)
            finally:
                self.closing_thread = None
        self.report_rollback()

    def __enter__(self):
        return self

    def __exit__(self, kind, value, trace):
        self.close()

    cdef int take_failure(self) except -1:
        if self.failure is None and flag_get(&self.loop.failed):
            error = failure_of(self.loop)
            self.failure = error if isinstance(error, NodeFailed) else NodeFailed(f"the client stopped: {error!r}")
        return 0

    def abandon(self):
        """In a forked child, close the inherited sockets, so that the connections end when the parent closes them."""
        cdef size_t slot
        self.forked = True
        for slot in range(self.loop.connections.size()):
            if self.loop.connections[slot].fd >= 0:
                c_close(self.loop.connections[slot].fd)

    @property
    def alive(self) -> bool:
        """Whether the thread runs."""
        return not self.forked and not self.closed and not flag_get(&self.loop.ended)

    @property
    def failed(self):
        """The exception that ended the thread, or None."""
        if not self.forked:
            self.take_failure()
        return self.failure

    # Errors

    def name_of(self, uint64_t node):
        """Return a member's name, or its id if the name is not known; None for 0."""
        cdef vector[KnownMember] members
        cdef size_t i
        pthread_mutex_lock(&self.loop.lock)
        members = self.loop.published.members
        pthread_mutex_unlock(&self.loop.lock)
        for i in range(members.size()):
            if members[i].id == node and not members[i].name.empty():
                return members[i].name.decode(errors="replace")
        return str(node) if node else None

    cdef list endpoint_errors(self):
        """Return (address, whether the error is permanent, description) of each endpoint without a connection."""
        cdef vector[Endpoint] endpoints
        cdef size_t i
        cdef list errors = []
        pthread_mutex_lock(&self.loop.lock)
        endpoints = self.loop.published.endpoints
        pthread_mutex_unlock(&self.loop.lock)
        for i in range(endpoints.size()):
            if endpoints[i].last_error.kind != ERROR_NONE:
                errors.append((os.fsdecode(endpoints[i].text), is_permanent(&endpoints[i].last_error),
                               describe_endpoint_error(&endpoints[i].last_error)))
        return errors

    cdef str endpoint_errors_text(self):
        """Return each reason once, behind the addresses that have it."""
        cdef dict addresses = {}
        for address, _, description in sorted(self.endpoint_errors()):
            addresses.setdefault(description, []).append(address)
        return "; ".join(f"{', '.join(same)} ({description})" for description, same in addresses.items())

    cdef object unreachable_error(self, object kind=NoQuorum):
        """Return AccessDenied if the secret is the reason, else an exception of the given kind."""
        where = self.endpoint_errors_text() or ", ".join(self.addresses)
        if self.is_denied():
            return AccessDenied(f"access denied by every node that answered: {where}")
        if self.is_replaced():
            return kind(f"the cluster was replaced, as by a restore from a backup: {where}; create a new client, or restart "
                        "this program")
        if all([address.startswith("unix:") for address in self.addresses]):  # `quorate up` would start another cluster
            return kind(f"no node reachable: {where}; start the cluster's node (the process that listens on this socket) or "
                        "correct the address")
        return kind(f"no node reachable: {where}; start the cluster (`quorate up` starts one on this machine) or correct the "
                    "address")

    cdef bint is_denied(self):
        """Whether nodes answer, but the client's secret opens no connection."""
        cdef bint denied = False
        cdef size_t i
        pthread_mutex_lock(&self.loop.lock)
        for i in range(self.loop.published.endpoints.size()):
            denied = denied or is_secret_error(&self.loop.published.endpoints[i].last_error)
        denied = denied and self.loop.published.connected_nodes.empty()
        pthread_mutex_unlock(&self.loop.lock)
        return denied

    cdef bint is_refused(self):
        """Whether nodes answer, and none of them takes the client."""
        cdef bint refused = False
        cdef size_t i
        pthread_mutex_lock(&self.loop.lock)
        for i in range(self.loop.published.endpoints.size()):
            refused = refused or self.loop.published.endpoints[i].last_error.kind == ERROR_REFUSED
        refused = refused and self.loop.published.connected_nodes.empty()
        pthread_mutex_unlock(&self.loop.lock)
        return refused

    cdef bint is_replaced(self):
        """Whether another cluster has taken the place of the one that the client was connected to."""
        cdef bint replaced
        pthread_mutex_lock(&self.loop.lock)
        replaced = self.loop.published.connected_nodes.empty() and has_replaced_member(&self.loop.published.endpoints)
        pthread_mutex_unlock(&self.loop.lock)
        return replaced

    def describe(self, uint8_t outcome, uint64_t leader):
        """Return the exception for an outcome."""
        if outcome == OUTCOME_UNREACHABLE or (outcome == OUTCOME_NO_LEADER and (self.is_denied() or self.is_replaced())):
            return self.unreachable_error()
        if outcome == OUTCOME_NO_LEADER:
            errors = self.endpoint_errors_text()
            if self.is_refused():
                return NoQuorum(f"no node accepts this client: {errors}")
            return NoQuorum("no leader; a majority of the members must run and reach each other"
                            + (f". Seen from this client: {errors}" if errors else ""))
        if outcome == OUTCOME_STOPPED_BEFORE or outcome == OUTCOME_STOPPED_AFTER:
            return stopped_error(outcome, "client", "closed", self.failed)
        return outcome_error(outcome, self.name_of(leader))

    # Requests

    def propose(self, bytes data not None, double timeout):
        """Send an encoded command, and return a :class:`PendingReply`. Raises InvalidArgument if it is not a valid command."""
        cdef command parsed
        cdef const char *error = command_admit(<const char *> data, len(data), &parsed)
        if error != NULL:
            raise InvalidArgument(f"invalid command: {error.decode()}")
        return self.ask(REQUEST_PROPOSE, data, timeout)

    def barrier(self, double timeout):
        """Ask for the index that a node must have applied to read linearizably (dissertation §6.4)."""
        return self.ask(REQUEST_READ, b"", timeout)

    def ask(self, uint8_t kind, bytes body not None, double timeout):
        """Send a request, and return a :class:`PendingReply`. docs/internals/formats.md lists the kinds and their bodies."""
        cdef buffer *copy = NULL
        cdef PendingReply pending
        self.check_process()
        self.report_rollback()
        if not 0 <= timeout < 1e9:
            raise InvalidArgument(f"invalid timeout {timeout!r}: expected a finite number of seconds, at least 0")
        if kind < REQUEST_PROPOSE or kind > REQUEST_TRANSFER:
            raise InvalidArgument(f"invalid kind of query: {kind}")
        if len(body) > ENTRY_BYTES_MAX:
            raise LimitExceeded(f"query too long: {len(body)} bytes, at most {ENTRY_BYTES_MAX} are allowed")
        if len(body):
            copy = buffer_from(<const char *> body, len(body))
            if copy == NULL:
                raise MemoryError
        pending = send_request(self, self.loop.mail, self.loop.poll, &self.loop.ended, self.describe, kind, copy, timeout)
        pending.grace = REPLY_GRACE_SECONDS
        return pending

    def client_session(self, double ttl, *, bytes label not None=b"", margin=None, double timeout=5.0):
        """Open a session, whose commands are applied exactly once and in order.

        Returns at once; ``opening`` of the session is answered when it is open. The session counts as lost ``margin`` seconds
        before the cluster may end it (None: a tenth of ``ttl``). Raises InvalidArgument, Overloaded.
        """
        cdef ClientLoop *loop = self.loop
        self.check_process()
        self.report_rollback()
        if self.secret is not None and self.secret.name is not None:
            # Nodes let only the same user continue the session.
            label = (self.secret.name.encode() + b"@" + label)[:limits.LABEL_BYTES_MAX]
        return client_session_open(
            self, loop.mail, loop.poll, &loop.ended, self.describe, ttl, label, margin, timeout, self.session_mark
        )

    def request_queue(self):
        """Return the request queue, for native code that adds requests itself."""
        self.check_process()
        return request_queue_of(self, self.loop.mail, self.loop.poll, &self.loop.ended)

    def keep_events(self):
        """Keep all events from now on, for a thread that has yet to call :meth:`events`."""
        self.check_process()
        event_queue_keep(self.loop.events)

    def events(self, double timeout):
        """Return the events since the last call, or wait for one up to ``timeout`` seconds. Only one thread may call this.

        ``("state", "connected" | "suspended" | "stopped")``: whether the client can reach a leader; ``("leader", name or None,
        term)``; ``("session", id, state)``; ``("overflow",)`` if events were dropped because this method was not called for long.
        """
        self.check_process()
        events = event_queue_wait(self.loop.events, timeout, self.name_of)
        self.report_rollback()
        return events

    # State

    def leadership(self):
        """Return (0, term, leader), for :meth:`wait_change`. The leader is 0 while none is known."""
        self.check_process()
        pthread_mutex_lock(&self.loop.lock)
        leadership = (0, self.loop.published.term, self.reachable_leader())
        pthread_mutex_unlock(&self.loop.lock)
        return leadership

    cdef uint64_t reachable_leader(self) noexcept nogil:
        return self.loop.published.leader if self.loop.published.connected else 0

    cdef bint is_current(self, uint64_t term, uint64_t leader) noexcept nogil:
        return (self.loop.published.term == term and self.reachable_leader() == leader
                and not flag_get(&self.loop.ended))

    def wait_change(self, tuple seen, double timeout):
        """Wait until :meth:`leadership` differs from ``seen``, the client ends, or ``timeout`` seconds have passed."""
        cdef uint64_t term, leader
        cdef timespec until
        cdef double seconds
        cdef bint unchanged = True
        _, term, leader = seen
        self.check_process()
        while timeout > 0 and unchanged and not flag_get(&self.loop.ended):
            seconds = min(timeout, 0.05)  # so that signals are handled
            with nogil:
                until = seconds_from_now(seconds)
                pthread_mutex_lock(&self.loop.lock)
                unchanged = self.is_current(term, leader)
                if unchanged:
                    condition_wait_until(&self.loop.changed, &self.loop.lock, &until)
                    unchanged = self.is_current(term, leader)
                pthread_mutex_unlock(&self.loop.lock)
            PyErr_CheckSignals()
            timeout -= seconds

    @property
    def connected(self) -> bool:
        """Whether a node is connected that knows a leader."""
        cdef bint connected
        if self.forked:
            return False
        pthread_mutex_lock(&self.loop.lock)
        connected = self.loop.published.connected
        pthread_mutex_unlock(&self.loop.lock)
        return connected

    @property
    def revision(self):
        """The newest revision that a caller may have seen. No local read returns an older state."""
        return atomic_load64(&self.loop.revision)

    @property
    def age(self):
        """Seconds since a leader confirmed :attr:`revision`, or infinity."""
        return seconds_since(atomic_load64(&self.loop.confirmed_at))

    @property
    def rollbacks(self) -> int:
        """How often the client has found that the cluster went back in time."""
        if not self.forked:
            self.report_rollback()
        return atomic_load64(&self.loop.rollbacks)

    def wait_connected(self, double timeout):
        """Wait until a node is connected that knows a leader.

        Raises NoQuorum after ``timeout`` seconds, and NodeFailed if the client is closed. Raises ConfigError as soon as every
        address has failed permanently: another protocol, version or cluster.
        """
        cdef uint64_t deadline = clock_microseconds() + <uint64_t> (timeout * 1e6)
        cdef uint64_t now
        while True:
            self.check_process()
            if self.closed or flag_get(&self.loop.ended):
                raise self.describe(OUTCOME_STOPPED_BEFORE, 0)
            seen = self.leadership()
            if self.connected:
                return
            errors = self.endpoint_errors()
            if len(errors) >= len(self.addresses) and all(permanent for _, permanent, _ in errors):
                raise self.unreachable_error(ConfigError)
            now = clock_microseconds()
            if now >= deadline:
                raise self.describe(OUTCOME_NO_LEADER if self.status()["connections"]["open"] else OUTCOME_UNREACHABLE, 0)
            self.wait_change(seen, min(0.05, (deadline - now) / 1e6))

    @property
    def cluster(self):
        """The 16 bytes of the cluster's id, or None until a node has reported them."""
        self.check_process()
        pthread_mutex_lock(&self.loop.lock)
        cluster = (<const char *> self.loop.published.cluster)[:16] if self.loop.published.cluster_known else None
        pthread_mutex_unlock(&self.loop.lock)
        return cluster

    def members(self):
        """Return (id, name, address, is voter) of each member, as nodes reported them last. Sends nothing."""
        cdef vector[KnownMember] members
        cdef size_t i
        self.check_process()
        pthread_mutex_lock(&self.loop.lock)
        members = self.loop.published.members
        pthread_mutex_unlock(&self.loop.lock)
        return [
            (members[i].id, members[i].name.decode(errors="replace"), os.fsdecode(members[i].address), bool(members[i].flags & 1))
            for i in range(members.size())
        ]

    def status(self):
        """Return statistics as of the last turn of the loop, and the errors of addresses without a connection."""
        cdef ClientStats stats
        cdef uint64_t term, leader, revision
        cdef vector[uint64_t] nodes
        cdef bint connected
        cdef size_t i
        self.check_process()
        pthread_mutex_lock(&self.loop.lock)
        stats = self.loop.published.stats
        term = self.loop.published.term
        leader = self.loop.published.leader
        revision = self.loop.published.revision
        connected = self.loop.published.connected
        nodes = self.loop.published.connected_nodes
        pthread_mutex_unlock(&self.loop.lock)
        return {
            "running": self.alive,
            "connected": connected,
            "term": term,
            "leader": self.name_of(leader),
            "revision": revision,
            "connections": {
                "open": nodes.size(), "nodes": [self.name_of(nodes[i]) for i in range(nodes.size())],
                "made": stats.connected, "attempts": stats.attempts, "lost": stats.connections_lost,
                "leader_changes": stats.leader_changes, "bytes_sent": stats.bytes_sent,
                "bytes_received": stats.bytes_received,
            },
            "queues": {"requests": mailbox_size(self.loop.mail), "in_flight": stats.in_flight, "parked": stats.waiting,
                       "output_bytes": stats.output_bytes},
            "asked": stats.requests, "answered": stats.replies, "asked_again": stats.retries, "expired": stats.expired,
            "lanes": {"open": stats.client_sessions, "commands": stats.client_session_commands,
                      "sent": stats.client_session_sent, "sent_again": stats.client_session_retries,
                      "lost": stats.client_sessions_lost, "renewed": stats.client_sessions_renewed},
            "troubles": {address: description for address, _, description in self.endpoint_errors()},
            "turns": stats.turns,
        }

    def __repr__(self):
        addresses = ", ".join(self.addresses)
        if not self.alive:
            return f"<NativeClient {addresses}: closed>"
        if not self.connected:
            return f"<NativeClient {addresses}: not connected>"
        return f"<NativeClient {addresses}: leader {self.status()['leader']}>"


def stop_all():
    """Close every client of this process. The interpreter calls it before it ends Python's threads."""
    for client in list(_running):
        client.close()


def abandon_all():
    """In a forked child, drop the inherited clients: their threads run only in the parent."""
    for client in list(_running):
        client.abandon()
    _running.clear()


at_end(stop_all)
after_fork(abandon_all)
