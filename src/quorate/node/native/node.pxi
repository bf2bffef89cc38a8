"""One run of a node, from what storage found to the end of its thread.

Ownership: the core belongs to the Raft object, the store to a Replica that readers share and that outlives the run, the
log to the storage, and the rest to the loop. They are freed in that order when the thread has ended. Nothing here depends on
addresses as people write them or on retries, which are in node.py.
"""

cdef enum:
    INBOX_SIZE = 32768
    URGENT_INBOX_SIZE = 8192
    PAYLOAD_OVERHEAD = 2097152  # what the headers of the entries in a message may add to their payload

cdef dict STANDING_WORDS = {
    STANDING_JOINING: "this node is not a member of the cluster yet; add it from a member: quorate members add",
    STANDING_REMOVED: "this node was removed from the cluster; to use it again, add it with an empty data directory",
    STANDING_REFUSED: "the cluster knows this node with other data than it has now (its data directory was wiped "
                      "or replaced); `quorate status` says what to do",
}
cdef tuple STANDINGS = ("voter", "learner", "joining", "removed", "refused")
cdef tuple ROLES = ("follower", "pre_candidate", "candidate", "leader")
cdef tuple COUNTER_NAMES = tuple([counter_names[counter].decode() for counter in range(COUNTERS)])

_running = weakref.WeakSet()  # runs whose thread is alive
_listening = weakref.WeakSet()  # those, and the runs that have yet to start


def poller_kind():
    """Return how this build waits for descriptors: "epoll" or "poll"."""
    return poller_name().decode()


@cython.final
cdef class Replica:
    """Owns the replicated store, while the loop runs and as long as a reader uses it."""

    cdef StoreState *store
    cdef long pid
    cdef bint is_discarded

    def __cinit__(self):
        self.pid = getpid()

    def __dealloc__(self):
        if self.pid == getpid():  # a fork may have copied the store in the middle of a change
            store_free(self.store)


cdef Replica restore_replica(object storage):
    """Return the store as of the newest snapshot, or an empty one."""
    cdef Replica replica = Replica.__new__(Replica)
    cdef SnapshotReader *reader
    cdef const uint8_t *at
    cdef size_t length
    cdef bytes chunk
    if storage.restart.snapshot is None:
        replica.store = store_new(STORE_VERSION)
        return replica
    reader = restore_begin(STORE_VERSION)
    try:
        for chunk in storage.content():
            at = <const uint8_t *>PyBytes_AS_STRING(chunk)
            length = PyBytes_GET_SIZE(chunk)
            with nogil:
                restore_feed(reader, at, length)
        replica.store = restore_finish(reader)
    finally:
        restore_free(reader)
    return replica


cdef RaftLog empty_log(object storage):
    """Return a log that begins where the one in the files does."""
    meta = storage.restart.snapshot
    if meta is None:
        return RaftLog()
    term, index = storage.restart.base
    if index > meta.index or index < meta.configuration_index:
        # The configuration at the beginning of the log is not known, so the log begins at the snapshot.
        term, index = meta.term, meta.index
    return RaftLog(
        snapshot_index=index, snapshot_term=term,
        configuration=decode_configuration(meta.configuration, meta.configuration_index),
    )


cdef int append_piece(RaftLog raft_log, Pieces piece, object storage) except -1:
    cdef entry new_entry
    cdef Configuration configuration
    cdef uint64_t index = piece.first_index
    if index != raft_log.log.last_index + 1:
        raise StorageError(f"the log continues at entry {index}, which does not follow entry {raft_log.log.last_index}",
                           file=storage.directory.log_path)
    for index in range(piece.first_index, piece.first_index + piece.entries.size()):
        new_entry = entry_retained(<const entry *>&piece.entries[index - piece.first_index])
        log_append(&raft_log.log, &new_entry)
        if new_entry.kind == ENTRY_CONFIGURATION:
            if configuration_decode(entry_bytes(&new_entry), new_entry.length, &configuration) != <Py_ssize_t>new_entry.length:
                raise StorageError(f"entry {index} is not a valid configuration", file=storage.directory.log_path)
            log_append_configuration(&raft_log.log, index, &configuration)
    return 0


cdef int apply_piece(Loop *loop, Pieces piece, uint64_t commit) except -1:
    """Apply the entries of a piece that are committed, and that the snapshot does not have."""
    cdef uint64_t first = loop.applied.index + 1
    cdef uint64_t last = min(commit, piece.first_index + piece.entries.size() - 1)
    cdef const entry *entries
    if last < first:
        return 0
    entries = <const entry *>&piece.entries[first - piece.first_index]
    loop.applied.results.length = 0
    with nogil:
        store_apply_batch(loop.store, first, entries, last + 1 - first, &loop.applied.results, &loop.applied.result_ends)
        deadlines_take(loop.expiry.deadlines, loop.store, arrival_ms())
        count_applied(loop, entries, last + 1 - first)
    loop.applied.index = last
    follow_size(loop)
    return 0


cdef RaftLog replay_log(Loop *loop, object storage):
    """Bring the store from its snapshot up to the stored commit index, and return the log.

    The log is read in pieces, and only its tail stays in memory. So a start needs no more memory than a running node.
    """
    cdef RaftLog raft_log = empty_log(storage)
    cdef uint64_t commit = storage.restart.hard_state[2]
    cdef Pieces piece
    if storage.log.recovered is None:
        return raft_log
    piece = Pieces(storage.log.recovered, raft_log.log.snapshot_index)
    while piece.read():
        append_piece(raft_log, piece, storage)
        apply_piece(loop, piece, commit)
        raft_log.evict_applied(min(loop.applied.index, raft_log.log.last_index))
        PyErr_CheckSignals()
    return raft_log


cdef dict endpoints_by_log(RaftLog raft_log, dict endpoints):
    """Return the endpoints that were given at this start, by the ids that the log has for their names.

    The ids of the first members follow from the list of their names. A later list may have other names, which would
    give other ids.
    """
    cdef Configuration *members = &raft_log.log.configurations.back().second
    cdef bytes endpoint
    cdef size_t i
    cdef dict ids = {}
    for i in range(members.endpoints.size()):
        endpoint = members.endpoints[i].second
        ids[endpoint[1:1 + endpoint[0]]] = members.endpoints[i].first
    if not ids:
        return endpoints
    return {ids[endpoint[1:1 + endpoint[0]]]: endpoint for endpoint in endpoints.values() if endpoint[1:1 + endpoint[0]] in ids}


@cython.final
cdef class NodeRun:
    """One run of a node. Call :meth:`start` once.

    * ``voters``: of the first configuration; none for a node that joins.
    * ``endpoints``: of the members that are known at the start, by id.
    * ``listeners``: descriptors of at most two listening sockets, which do not block. The run owns them.
    * ``log_growth_max``: bytes by which the log may grow during a snapshot before writes wait for its end; 0: any.
    * ``begins_at_clock``: whether a cluster that this node founds moves its revision up to the clock.
    * ``storage`` is closed at the end.
    * ``notify``: the reading and the writing end of the pipe in which the log reports. The run owns both.
    """

    cdef Loop *loop
    cdef Replica replica
    cdef Raft raft
    cdef Log log
    cdef object storage
    cdef object first_storage  # that enter_cluster() has replaced; other threads may still read its statistics
    cdef bytes thread_name
    cdef tuple seen_names  # version of the member list, and the names in it by id
    cdef object failure
    cdef cython.pymutex closing
    cdef object closer  # the thread that is closing it
    cdef bint closed
    cdef bint forked
    cdef object __weakref__
    cdef readonly object reader
    cdef readonly object secret  # Secret or None
    cdef public str stopped_as  # for the errors of requests after the stop: "the node is ..."

    def __cinit__(self, *, uint64_t id, storage, voters, dict endpoints, tuple listeners, config, uint64_t seed,
                  tuple notify, uint64_t payload_max, dict texts, uint32_t max_clients=4096,
                  Secret secret=None, bint insecure=False, uint64_t log_growth_max=0, bint begins_at_clock=True):
        cdef Loop *loop = new Loop()
        self.loop = loop
        loop_prepare(loop)
        loop.thread.pid = getpid()
        self.closed = False
        self.forked = False
        self.stopped_as = "stopped"
        self.storage = storage
        self.seen_names = (0, {})
        self.log = storage.log
        identity = storage.identity
        self.replica = restore_replica(storage)
        self.reader = reader_new(self.replica.store.trees, self.replica)
        loop.disk.wal = self.log.wal
        loop.store = self.replica.store
        loop.applied.index = self.replica.store.applied_index
        open_snapshots(loop, storage, config, seed, log_growth_max)
        recovered = replay_log(loop, storage)
        note_start(loop)
        endpoints = endpoints_by_log(recovered, endpoints)
        self.raft = Raft(
            id, voters=voters, seed=seed, now=clock_microseconds(), config=config, hard_state=storage.restart.hard_state,
            log=recovered, applied=self.replica.store.applied_index, incarnation=identity.incarnation,
            places=endpoints, history=read_note(storage, HISTORY_NOTE), acknowledged=read_pair(storage, ACKNOWLEDGED_NOTE),
            evict=self.log.durable,
        )
        loop.core = self.raft.core
        loop.speeds.is_enabled = self.raft.config.move_slow_leader
        # Late answers to requests of an earlier run must not match those of this one.
        loop.raft.last_id = secrets.randbits(62) | 1
        loop.disk.written_commit = storage.restart.hard_state[2]
        loop.raft.term = loop.core.current_term
        loop.event_queue = event_queue_new()
        loop.client_sessions = client_sessions_new(loop.event_queue, seed)
        loop.requests.inbox = mailbox_new(INBOX_SIZE)
        loop.requests.urgent = mailbox_new(URGENT_INBOX_SIZE)
        loop.poll = poller_new(4 * MEMBERS_MAX + INCOMING_MAX + PROCESSES_MAX + max_clients + 16)
        if loop.requests.inbox == NULL or loop.requests.urgent == NULL or loop.poll == NULL:
            raise MemoryError("cannot start the node: no memory for its request queue, or no free file descriptor")
        loop.queries.seed = seed
        loop.queries.started_at = clock_microseconds()
        words = [text.encode()[:255] for pair in texts.items() for text in pair]
        encoded = b"".join([bytes([len(word)]) + word for word in words])
        loop.queries.texts = buffer_from(<const char *>encoded, len(encoded))
        loop.queries.texts_count = len(texts)
        prepare_clients(loop, max_clients)
        loop.peers.poll = loop.poll
        loop.peers.id = id
        loop.peers.insecure = insecure
        self.secret = secret
        if secret is not None:
            loop.peers.secret = tls_secret_retain(secret.native)
        loop.peers.incarnation = identity.incarnation
        loop.peers.process = os.getpid()
        loop.peers.started = own_birth()
        loop.peers.random = seed | 1
        loop.peers.payload_max = min(max(<uint64_t>ENTRY_BYTES_MAX, payload_max), <uint64_t>1 << 30) + PAYLOAD_OVERHEAD
        memcpy(loop.peers.cluster, <const char *>(<bytes>identity.cluster), 16)
        for other, endpoint in endpoints.items():
            loop.members.given[other] = endpoint
        prepare_peers(&loop.peers, 4 * MEMBERS_MAX + INCOMING_MAX + 8)
        loop.members.begins_at_clock = begins_at_clock
        new_origin = secrets.token_bytes(16)
        memcpy(loop.members.new_origin, <const char *>(<bytes>new_origin), 16)
        memcpy(loop.peers.origin, loop.store.origin, 16)
        loop.peers.fingerprint = loop.clients.fingerprint = own_fingerprint(loop)
        follow_configuration(loop)
        check_not_outvoted(loop, storage)
        load_ages(loop, storage)
        check_caught_up(loop, loop.core.commit_index)
        publish_stats(loop)
        _listening.add(self)
        # Last, because the caller closes these if anything above fails.
        loop.disk.fd, loop.disk.write_fd = notify
        for i, listener in enumerate(listeners):
            loop.peers.listeners[i] = listener

    def __del__(self):
        # In a reference cycle, __dealloc__ comes too late: the garbage collector may have freed the store and the log by then.
        if self.loop != NULL and self.loop.thread.running:
            self.stop()

    def __dealloc__(self):
        if self.loop == NULL:
            return
        if self.forked or self.loop.thread.pid != getpid():
            return  # the thread runs in the parent, and its state cannot be freed here
        with nogil:
            loop_stop(self.loop)
            loop_clear(self.loop)
        failure_forget(self.loop)
        if self.loop.disk.fd >= 0:
            c_close(self.loop.disk.fd)
            if self.loop.disk.write_fd != self.loop.disk.fd:
                c_close(self.loop.disk.write_fd)
        if self.loop.requests.inbox != NULL:
            mailbox_free(self.loop.requests.inbox)
        if self.loop.requests.urgent != NULL:
            mailbox_free(self.loop.requests.urgent)
        poller_free(self.loop.poll)
        client_sessions_free(self.loop.client_sessions)
        event_queue_free(self.loop.event_queue)
        tls_secret_release(self.loop.peers.secret)
        tls_secret_release(self.loop.thread.new_secret)
        if self.loop.thread.new_listener != NULL:
            c_close(<int><size_t>self.loop.thread.new_listener)
        del self.loop

    cdef int check_process(self) except -1:
        """Raise NodeFailed in a forked child."""
        if self.forked or self.loop.thread.pid != getpid():
            raise NodeFailed(
                f"this node belongs to process {self.loop.thread.pid} and cannot be used in a forked child; connect to "
                "the parent's node, or start the node after the fork", outcome=NotHappened("nothing was sent"))
        return 0

    def start(self, name):
        """Start the thread, named after the node. Does nothing if a signal handler has stopped this run before."""
        self.check_process()
        if self.closed:
            return
        self.succeed_predecessor()
        self.thread_name = ("quorate-" + name).encode("ascii", "replace")[:15]
        loop_start(self.loop, self.thread_name)
        _running.add(self)

    cdef int succeed_predecessor(self) except -1:
        """Record this process in the data directory. If the last one died there, end its sessions."""
        directory = self.storage.directory
        if directory is not None and (dead := predecessor.replace_record(directory, self.loop.peers.started)) is not None:
            add_exited_member(self.loop, dead[0], dead[1])
        return 0

    def enter_cluster(self, storage, voters, dict endpoints, *, bint begins_at_clock=True):
        """Replace the empty storage with which this run has waited for a cluster by an empty one of that cluster.

        The calls and sessions of this process go on, because they have only seen a node without a leader. The log of the new
        storage must report to :attr:`notify_fd`. After an error, stop the run, and then close that storage.
        """
        cdef Loop *loop = self.loop
        identity = storage.identity
        cdef Raft raft = Raft(
            identity.node, voters=voters, seed=loop.queries.seed, now=clock_microseconds(), config=self.raft.config,
            incarnation=identity.incarnation, places=endpoints, history=b"", evict=storage.log.durable,
        )
        with self.closing:
            if self.alive:
                with nogil:
                    loop_pause(loop)
            if not self.alive:
                raise self.describe(OUTCOME_STOPPED_BEFORE, 0)
            try:
                self.first_storage, self.storage, self.log, self.raft = self.storage, storage, storage.log, raft
                loop.core = raft.core
                loop.disk.wal = self.log.wal
                loop.members.begins_at_clock &= begins_at_clock
                loop.peers.incarnation = identity.incarnation
                memcpy(loop.peers.cluster, <const char *>(<bytes>identity.cluster), 16)
                for other, endpoint in endpoints.items():
                    loop.members.given[other] = endpoint
                open_snapshots(loop, storage, raft.config, loop.queries.seed, loop.snapshots.growth_max)
                follow_configuration(loop)
                self.succeed_predecessor()
            finally:
                loop_resume(loop, self.thread_name)

    @property
    def notify_fd(self):
        """The descriptor to which the log reports."""
        return self.loop.disk.write_fd

    def post(self, bytes text not None, bytes refusal not None):
        """Replace the bulletin, and the reason for which new clients are refused."""
        if not self.forked:
            post_bulletin(self.loop, text, refusal)

    def take_messages(self):
        """Return the messages that readers of the bulletin have left since the last call."""
        self.check_process()
        return take_bulletin_messages(self.loop)

    def take_rounds(self):
        """Return what this leader has measured of the voters since the last call, for ``cluster/hand_over.py``."""
        self.check_process()
        return take_rounds(self.loop)

    def note_move(self, uint8_t moves):
        """Let later leaders know that this one hands over now, and that this makes so many moves in a row."""
        self.check_process()
        note_move(self.loop, moves)

    def count_hand_over(self, str cause not None):
        """Count in the status that this node has handed over, because its process, disk or link was slow."""
        self.check_process()
        count_hand_over(self.loop, [cause_names[i].decode() for i in range(3)].index(cause))

    def progress(self):
        """Return (term of the last entry, its index, applied index, standing, seconds since the last message from a leader)."""
        self.check_process()
        pthread_mutex_lock(&self.loop.shared.lock)
        cdef LoopStats stats = self.loop.shared.stats
        cdef uint8_t standing = self.loop.members.standing
        pthread_mutex_unlock(&self.loop.shared.lock)
        silence = 0.0 if stats.role == LEADER else (clock_microseconds() - stats.leader_contact_at) / 1e6
        return stats.last_term, stats.last_index, stats.applied, STANDINGS[standing], silence

    def stop(self):
        """End the thread and close the storage. Every waiting request gets an answer. May be called again."""
        if self.forked or self.loop.thread.pid != getpid():
            return
        if self.closer == get_ident():
            return  # a signal handler interrupts the call that closes it
        with self.closing:
            if self.closed:
                return
            self.closer = get_ident()
            try:
                with nogil:
                    wait_for_overdue_snapshot(self.loop)
                    loop_stop(self.loop)
                self.find_failure()
                close_peers(&self.loop.peers)
                if self.storage.directory is not None:
                    predecessor.remove_record(self.storage.directory)
                self.storage.close()
                if self.first_storage is not None:
                    self.first_storage.close()
                self.closed = True
                _running.discard(self)
                _listening.discard(self)
            finally:
                self.closer = None

    cdef int find_failure(self) except -1:
        """Find out why the loop ended, unless it was stopped."""
        cdef const char *words
        if self.failure is not None or not flag_get(&self.loop.thread.failed):
            return 0
        failure = failure_of(self.loop)
        if self.loop.thread.failure == FAILURE_DISK:
            failure = self.log.failed or failure
        elif self.loop.thread.failure == FAILURE_INVARIANT:
            words = broken_invariant(self.loop.core)
            if words == NULL:
                words = broken_log_invariant(self.loop.core)
            failure = InvariantBroken(f"{words.decode() if words != NULL else 'a step did not finish'}. "
                                    f"{self.raft.state()!r}")
        self.failure = failure if isinstance(failure, NodeFailed) else NodeFailed(f"the node stopped: {failure!r}")
        return 0

    def replace_secret(self, Secret secret not None):
        """Use another secret from now on. Connections prove it, or end after a while if their key is no longer valid."""
        self.check_process()
        tls_secret_release(<tls_secret *>pointer_swap(<void **>&self.loop.thread.new_secret, tls_secret_retain(secret.native)))
        self.secret = secret
        poller_wake(self.loop.poll)

    def replace_local_listener(self, size_t descriptor):
        """Accept the processes of this host on another listening socket, which the run owns from now on."""
        cdef void *unused = pointer_swap(&self.loop.thread.new_listener, <void *>descriptor)
        if unused != NULL:
            c_close(<int><size_t>unused)
        poller_wake(self.loop.poll)

    @property
    def loss(self):
        """Which file that the node needs is lost and how, or None."""
        return None if self.forked else (<bytes>wal_loss(self.loop.disk.wal)).decode(errors="replace") or None

    def abandon(self):
        """In a forked child: close the inherited sockets, so that they end with the parent."""
        cdef size_t i
        self.forked = True
        for i in range(2):
            if self.loop.peers.listeners[i] >= 0:
                c_close(self.loop.peers.listeners[i])
        for i in range(self.loop.peers.connections.size()):
            if self.loop.peers.connections[i].fd >= 0:
                c_close(self.loop.peers.connections[i].fd)
        for i in range(self.loop.clients.slots.size()):
            if self.loop.clients.slots[i] != NULL and self.loop.clients.slots[i].connection.fd >= 0:
                c_close(self.loop.clients.slots[i].connection.fd)

    def discard_store(self):
        """In a forked child: give up the copy of the store. Nothing may read it, or a row of it, afterwards.

        The copy costs nothing at first. But each page that the parent changes then exists once more.
        """
        if self.replica.pid != getpid() and not self.replica.is_discarded:
            self.replica.is_discarded = True
            self.reader = None
            forest_discard(self.replica.store.trees)

    @property
    def alive(self):
        """Whether the thread runs."""
        return not self.forked and not self.closed and not flag_get(&self.loop.thread.ended)

    @property
    def has_caught_up(self):
        """Whether the copy of the store has been complete since the start."""
        return flag_get(&self.loop.applied.has_caught_up) != 0

    @property
    def age(self):
        """Seconds since a leader confirmed the copy of the store, or infinity. See :meth:`keep_confirmed`."""
        return seconds_since(atomic_load64(&self.loop.confirmation.at))

    def keep_confirmed(self):
        """Have a leader confirm the copy once a second from now on, also without requests."""
        flag_set(&self.loop.confirmation.is_wanted)

    @property
    def failed(self):
        """The exception that crashed the node, or None."""
        if not self.forked:
            self.find_failure()
        return self.failure

    def describe(self, uint8_t outcome, uint64_t leader):
        """Return the exception for an outcome."""
        if outcome == OUTCOME_NO_LEADER and self.loss:
            return NoQuorum(f"this node has lost its files: {self.loss}; its log says how to save a backup before you stop it")
        if outcome == OUTCOME_NO_LEADER and not self.forked and (refusal := <bytes>posted_refusal(self.loop)):
            return NoQuorum(refusal.decode())
        if outcome == OUTCOME_NO_LEADER and not self.forked and (standing := shared_standing(self.loop)) >= STANDING_JOINING:
            return NoQuorum(STANDING_WORDS[standing])
        if outcome == OUTCOME_STOPPED_BEFORE or outcome == OUTCOME_STOPPED_AFTER:
            return stopped_error(outcome, "node", self.stopped_as, self.failed)
        return outcome_error(outcome, self.names().get(leader))

    cdef PendingReply request(self, uint8_t kind, buffer *command, double timeout):
        cdef Loop *loop = self.loop
        cdef mailbox *queue = loop.requests.urgent if kind == REQUEST_RENEW else loop.requests.inbox
        return send_request(self, queue, loop.poll, &loop.thread.ended, self.describe, kind,
                   command, timeout)

    def propose(self, bytes data not None, double timeout):
        """Submit an encoded command, and return a :class:`PendingReply`. Raises InvalidArgument if it is malformed."""
        cdef command decoded
        cdef const char *wrong
        cdef buffer *copy
        self.check_process()
        if len(data) > ENTRY_BYTES_MAX:
            raise LimitExceeded(f"command too long: {len(data)} bytes, at most {ENTRY_BYTES_MAX} are allowed")
        wrong = command_admit(<const char *>data, len(data), &decoded)
        if wrong != NULL:
            raise InvalidArgument(f"invalid command: {wrong.decode()}")
        copy = buffer_from(<const char *>data, len(data))
        if copy == NULL:
            raise MemoryError
        return self.request(REQUEST_PROPOSE, copy, timeout)

    def barrier(self, double timeout):
        """Ask for an index. When this node has applied it, a read is linearizable (dissertation §6.4)."""
        self.check_process()
        return self.request(REQUEST_READ, NULL, timeout)

    def ask(self, uint8_t kind, bytes body not None, double timeout):
        """Send a request of any kind, and return a :class:`PendingReply`.

        docs/internals/formats.md lists the kinds and their bodies. Requests that wait for a change (WATCH, AWAIT) are
        answered after ``timeout`` seconds in any case.
        """
        cdef buffer *copy
        if kind == REQUEST_PROPOSE:
            return self.propose(body, timeout)
        if kind == REQUEST_READ:
            return self.barrier(timeout)
        self.check_process()
        if len(body) > ENTRY_BYTES_MAX:
            raise LimitExceeded(f"query too long: {len(body)} bytes, at most {ENTRY_BYTES_MAX} are allowed")
        copy = buffer_from(<const char *>body, len(body))
        if copy == NULL:
            raise MemoryError
        return self.request(kind, copy, timeout)

    def client_session(self, double ttl, *, bytes label not None=b"", margin=None, double timeout=5.0):
        """Open a session whose commands are applied exactly once and in order.

        Returns at once; ``opening`` of the session waits for it. The session counts as lost ``margin`` seconds before the
        cluster may end it (None: a tenth of the ttl). Raises InvalidArgument, Overloaded.
        """
        cdef Loop *loop = self.loop
        self.check_process()
        return client_session_open(
            self, loop.requests.inbox, loop.poll, &loop.thread.ended, self.describe, ttl, label, margin, timeout,
            mark_of_process(loop.peers.process, loop.peers.started),
        )

    def request_queue(self):
        """Return the request queue, for native code that sends many requests."""
        self.check_process()
        return request_queue_of(self, self.loop.requests.inbox, self.loop.poll, &self.loop.thread.ended)

    def keep_events(self):
        """Keep all events from now on, for a thread that has yet to call :meth:`events`."""
        self.check_process()
        event_queue_keep(self.loop.event_queue)

    def events(self, double timeout):
        """Return what changed since the last call, or wait up to ``timeout`` seconds for a change. For one thread only.

        ``("state", "connected" | "suspended" | "stopped")``: whether a leader is known; ``("leader", name or None,
        term)``; ``("session", id, state)``; ``("overflow",)`` if some were dropped because this method was not called for too long.
        """
        self.check_process()
        return event_queue_wait(self.loop.event_queue, timeout, self.name_of)

    def hold_founding(self, bint holds):
        """Say whether this node, while its log is empty, must neither campaign nor vote for another empty node."""
        atomic_store8(&self.loop.foundings.is_held, holds)
        poller_wake(self.loop.poll)

    def hold_votes(self, double seconds):
        """Neither vote nor campaign for this long, unless a leader is heard before. 0 ends the wait."""
        atomic_store64(&self.loop.foundings.votes_held_until, clock_microseconds() + <uint64_t>(seconds * 1e6) if seconds else 0)
        poller_wake(self.loop.poll)

    def withdraw(self):
        """Take no further part in Raft."""
        atomic_store8(&self.loop.foundings.is_withdrawing, True)
        poller_wake(self.loop.poll)

    def remains(self):
        """Return a stopped run's term, its last index, the pieces of a snapshot of its store, and the entries after that."""
        cdef SnapshotWriter *writer
        cdef bytearray buffer = bytearray(BACKUP_PIECE_BYTES)  # too large for the stack of a thread under musl
        cdef char *piece = buffer
        cdef size_t length
        if not self.closed:
            raise InvalidArgument("cannot read the store of a node that runs: stop it first")
        pieces = []
        writer = snapshot_begin(self.loop.store)
        try:
            while length := <size_t>snapshot_read(writer, <uint8_t *>piece, BACKUP_PIECE_BYTES):
                pieces.append(piece[:length])
        finally:
            snapshot_end(writer)
        log = self.raft.log
        return self.raft.term, log.last_index, pieces, log.entries(self.loop.store.applied_index + 1, log.last_index + 1)

    def founding(self):
        """Return the id of the cluster, and the fingerprint of its founding."""
        return self.storage.identity.cluster, atomic_load64(&self.loop.peers.fingerprint)

    def take_foreign_callers(self):
        """Return the addresses of other clusters' nodes that have called since the last time, with the ids they asked for."""
        return take_foreign_callers(self.loop)

    def member_list(self):
        """Return the members as this node knows them, in the form of an answer to REQUEST_MEMBERS."""
        cdef string copy
        pthread_mutex_lock(&self.loop.shared.lock)
        copy = self.loop.members.description
        pthread_mutex_unlock(&self.loop.shared.lock)
        return <bytes>copy

    def name_of(self, uint64_t id):
        """Return the name of a member, or None."""
        return self.names().get(id)

    cdef dict names(self):
        """Return the names of members by id, as of the newest configuration."""
        cdef uint64_t version
        pthread_mutex_lock(&self.loop.shared.lock)
        version = self.loop.members.version
        pthread_mutex_unlock(&self.loop.shared.lock)
        if self.seen_names[0] != version:
            # Written as one: another thread sees both or neither.
            self.seen_names = (version, {member.id: member.name for member in Membership.decode(self.member_list()).members})
        return <dict>self.seen_names[1]

    def leadership(self):
        """Return (role, term, leader), for :meth:`wait_change`."""
        self.check_process()
        pthread_mutex_lock(&self.loop.shared.lock)
        seen = (self.loop.shared.stats.role, self.loop.shared.stats.term, self.loop.shared.stats.leader)
        pthread_mutex_unlock(&self.loop.shared.lock)
        return seen

    def wait_change(self, tuple seen, double timeout):
        """Wait until leadership differs from ``seen``, the node has ended, or ``timeout`` seconds have passed."""
        cdef timespec until
        cdef uint64_t role, term, leader
        cdef double slice_seconds
        cdef bint changed = False
        role, term, leader = seen
        self.check_process()
        while timeout > 0 and not changed and not flag_get(&self.loop.thread.ended):
            slice_seconds = min(timeout, 0.05)
            with nogil:
                until = seconds_from_now(slice_seconds)
                pthread_mutex_lock(&self.loop.shared.lock)
                changed = not is_same_leadership(self.loop, role, term, leader)
                if not changed:
                    condition_wait_until(&self.loop.shared.changed, &self.loop.shared.lock, &until)
                    changed = not is_same_leadership(self.loop, role, term, leader)
                pthread_mutex_unlock(&self.loop.shared.lock)
            PyErr_CheckSignals()
            timeout -= slice_seconds

    def status(self):
        """Return the stats of the loop as of its last turn. Those of the store include every answered write."""
        cdef LoopStats stats
        cdef uint32_t follower
        cdef int i
        self.check_process()
        pthread_mutex_lock(&self.loop.shared.lock)
        stats = self.loop.shared.stats
        seen_standing = self.loop.members.standing
        pthread_mutex_unlock(&self.loop.shared.lock)
        now = clock_microseconds()
        names = self.names()
        return {
            "running": self.alive,
            "role": ROLES[stats.role],
            "term": stats.term,
            "leader": names.get(stats.leader) if stats.leader else None,
            "standing": STANDINGS[seen_standing],
            "commit": stats.commit,
            "applied": stats.applied,
            "revision": stats.revision,
            "last_index": stats.last_index,
            "durable_index": stats.durable_index,
            "elections": stats.elections,
            "leader_changes": stats.leader_changes,
            "connections": {"members": stats.connected, "strangers": stats.unidentified,
                            **{COUNTER_NAMES[i]: stats.counters[i] for i in range(COUNTERS)}},
            "clients": {"connected": stats.clients, **{
                client_counter_names[i].decode(): stats.client_counters[i] for i in range(CLIENT_COUNTERS)
            }},
            "queues": {"requests": mailbox_size(self.loop.requests.inbox), "pending": stats.pending, "writes": stats.writes,
                       "held": stats.deferred, "backlog": stats.backlog, "parked": stats.waiters,
                       "output_bytes": stats.output_bytes},
            "questions": stats.queries,
            "disk": {"durable": self.log.durable, "full": bool(stats.disk_full), "lost": bool(stats.has_lost_files),
                     **({"loss": self.loss} if stats.has_lost_files else {}), **self.log.statistics},
            "followers": {
                names.get(stats.followers[follower].id, str(stats.followers[follower].id)): {
                    "match": stats.followers[follower].match_index,
                    "lag": stats.last_index - min(stats.followers[follower].match_index, stats.last_index),
                    "silent": (now - stats.followers[follower].heard_at) / 1e6 if stats.followers[follower].heard_at else None,
                    "learner": bool(stats.followers[follower].learner),
                }
                for follower in range(stats.followers_count)
            },
            "history": stats.history,
            "sessions": stats.sessions,
            "store": {"version": stats.store_version, "keys": stats.store_keys, "bytes": stats.store_bytes},
            "limits": {str(i): stats.limits[i] for i in range(1, LIMITS_END)},
            "renewals": {"renewed": stats.renewed, "rounds": stats.renewal_rounds, "expired": stats.expired,
                         "process_exits": stats.process_exits, "processes": stats.processes, "pauses": stats.pauses},
            "snapshot": snapshots_status(self.loop),
            "memory": {
                "resident": system_resident_bytes() or None, "log_bytes": stats.log_bytes, "log_entries": stats.log_entries,
            },
            **latency_status(self.loop),
            "turns": stats.turns,
            "steps": stats.steps,
        }


cdef inline bint is_same_leadership(Loop *loop, uint64_t role, uint64_t term, uint64_t leader) noexcept nogil:
    cdef const LoopStats *stats = &loop.shared.stats
    return stats.role == role and stats.term == term and stats.leader == leader and not flag_get(&loop.thread.ended)


def stop_all():
    """Stop every node of this process. At the end of the interpreter, while threads can still run."""
    for run in list(_running):
        run.stop()


def abandon_all():
    """In a forked child: no node belongs to it."""
    for run in list(_listening):
        run.abandon()
    _listening.clear()
    _running.clear()


cdef int loop_prepare(Loop *loop) except -1:
    """Set the fields of a new loop that do not start as zero, so that it can be freed at any later point."""
    loop.disk.fd = loop.disk.write_fd = -1
    loop.peers.listeners[0] = loop.peers.listeners[1] = -1
    loop.members.followed_index = <uint64_t>-1
    loop.requests.proposals_expiry = <uint64_t>-1
    pthread_mutex_init(&loop.shared.lock, NULL)
    condition_init(&loop.shared.changed)
    prepare_expiry(loop)
    return 0
