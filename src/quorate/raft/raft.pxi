"""The Python class for a node: construction, ``step``, and its state.

The rules are in the other files of this folder. Native callers use ``raft_step`` with the struct itself.
"""

BUILD = QUORATE_BUILD_NAME.decode()
"""How this module was compiled: "release", "debug", "sanitize", "thread" or "coverage"."""

PROGRESS_NAMES = ("probe", "replicate", "snapshot")
REJECTION_NAMES = ("group", "receiver", "sender", "type", "term", "index", "incarnation", "stale", "limit", "event",
                   "snapshot")  # fmt: skip


def mutations():
    """Return the names of the known bugs that ``Raft(mutation=...)`` can put back; none in a release build."""
    return () if BUILD == "release" else tuple(MUTATIONS)


cdef int load_settings(object config, Settings *settings) except -1:
    settings.heartbeat_us = config.heartbeat_ms * 1000
    settings.election_timeout_min_us = config.election_timeout_min_ms * 1000
    settings.election_timeout_max_us = config.election_timeout_max_ms * 1000
    settings.lease_us = int(config.election_timeout_min_ms * 1000 * (1 - config.lease_margin))
    settings.disk_stall_us = config.disk_stall_ms * 1000
    settings.hint_delay_max_us = config.hint_delay_max_ms * 1000
    settings.pre_vote = config.pre_vote
    settings.check_quorum = config.check_quorum
    settings.lease_reads = config.lease_reads
    settings.forward = config.forward
    settings.max_message_bytes = config.max_message_bytes
    settings.max_inflight_messages = config.max_inflight_messages
    settings.max_inflight_bytes = config.max_inflight_bytes
    settings.max_uncommitted_bytes = config.max_uncommitted_bytes
    settings.max_apply_bytes = config.max_apply_bytes
    settings.snapshot_chunk_bytes = config.snapshot_chunk_bytes
    settings.compaction_tail = config.compaction_tail
    settings.compaction_tail_bytes = config.compaction_tail_bytes
    settings.max_pending_reads = config.max_pending_reads
    return 0


cdef int add_members(object source, bint learners, Configuration *configuration) except -1:
    """Add members from ids, or from a mapping of ids to incarnations."""
    cdef uint64_t id
    for id in sorted(source):
        if learners:
            configuration.learners.push_back(id)
        else:
            configuration.incoming.push_back(id)
        if hasattr(source, "keys"):
            bind_incarnation(configuration, id, source[id])
    return 0


cdef int move_log(Log *into, Log *source) except -1:
    """Move the entries of ``source`` to ``into``, and leave ``source`` empty."""
    into.snapshot_index = source.snapshot_index
    into.snapshot_term = source.snapshot_term
    into.evicted_index = source.evicted_index
    into.last_index = source.last_index
    into.last_term = source.last_term
    into.payload_bytes = source.payload_bytes
    into.base = source.base
    into.blocks.swap(source.blocks)
    into.evicted_terms.swap(source.evicted_terms)
    into.configurations = source.configurations
    source.last_index = source.evicted_index = source.snapshot_index
    source.last_term = source.snapshot_term
    source.payload_bytes = 0
    source.base = source.snapshot_index + 1
    return 0


@cython.final
cdef class Raft:
    """One node of one Raft group, as a pure state machine: ``step(event) -> Update``.

    It has no clock, disk, socket or thread. Time comes with the events (``now``, in microseconds of a monotonic clock), and
    randomness from ``seed``. The same inputs give the same outputs on every machine.

    * ``id``: of this node, at least 1.
    * ``voters``, ``learners``: the members of a new group, as ids or as a mapping of ids to incarnations. They are ignored if
      ``log`` contains a configuration. A node that joins a running group starts with ``voters=()``.
    * ``seed``: of the node's own random generator. Must differ in every run of a process.
    * ``hard_state``, ``log``, ``applied``: the state of the previous run, for a restart. The node takes ownership of ``log``, a
      :class:`RaftLog`; ``applied`` is the index up to which the state machine has applied the log.
    * ``incarnation``: identifies this node's data directory; 0 if the group does not use incarnations.
    * ``places``: a mapping of ids to bytes, which a leader adds to the configuration for members without a place.
    * ``history``: makes the node notice disks that go back in time. Pass the stored result of :meth:`history_at`, or ``b""``.
      ``acknowledged`` is the stored field of that name of :meth:`history_report`.
    * ``evict``: keeps only a tail of the applied entries in memory. The caller then answers ``Update.fetches`` from its disk.

    Raises :class:`~quorate.errors.InvalidArgument` if the members or the state are not valid.

    Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (Extended Version)", 2014; Ongaro,
    "Consensus: Bridging Theory and Practice", 2014.

    >>> from quorate.raft import Campaign, Persisted
    >>> raft = Raft(1, voters=[1], seed=7)
    >>> update = raft.step(Campaign(now=0))
    >>> update.role, update.hard_state
    ('candidate', HardState(term=1, vote=1, commit=0))
    >>> update = raft.step(Persisted(update.ticket, now=120))
    >>> update.role, [entry.kind for entry in update.entries]
    ('leader', [1])
    >>> update = raft.step(Persisted(update.ticket, index=1, term=1, now=240))
    >>> update.commit, [entry.index for entry in update.apply]
    (1, [1])
    """

    def __cinit__(self, uint64_t id, *, voters, learners=(), uint64_t seed, uint64_t now=0, uint64_t group=0, config=None,
                  hard_state=None, RaftLog log=None, uint64_t applied=0, uint64_t incarnation=0, places=None,
                  bytes history=None, acknowledged=(0, 0), bint evict=False, mutation=None):
        cdef Core *core = new Core()
        cdef Configuration *bootstrap
        self.core = core
        self.busy = 0
        self.failure = None
        self.config = RaftConfig() if config is None else config
        if not isinstance(self.config, RaftConfig):
            raise InvalidArgument(f"invalid config {self.config!r}: expected a RaftConfig")
        if id == 0:
            raise InvalidArgument("invalid id 0: ids start at 1")
        if mutation is not None:
            if BUILD == "release":
                raise ConfigError(f"cannot use mutation={mutation!r} in a release build: compile with QUORATE_BUILD=debug")
            if mutation not in MUTATIONS:
                raise ConfigError(f"unknown mutation {mutation!r}: expected one of {', '.join(MUTATIONS)}")
            core.mutation = MUTATIONS[mutation]
        load_settings(self.config, &core.settings)
        core.settings.evicts = evict
        core.id = id
        core.group = group
        core.incarnation = incarnation
        core.random = seed
        core.now_us = now
        if log is None:
            log = RaftLog()
        if log.owned_by_raft:
            raise InvalidArgument("this log belongs to another Raft: each one needs a RaftLog of its own")
        # Check everything before this node takes ownership of the log.
        term, vote, commit = (0, 0, 0) if hard_state is None else hard_state
        if log.log.last_term > term:
            raise InvalidArgument(f"invalid hard_state with term {term}: the log contains term {log.log.last_term}, so the "
                                  "newest term and vote are missing")
        if vote and not term:
            raise InvalidArgument(f"invalid hard_state with vote {vote} in term 0: a vote belongs to a term")
        if commit > log.log.last_index:
            raise InvalidArgument(f"invalid hard_state with commit index {commit}: the log ends at {log.log.last_index}, so a "
                                  "part of it is missing")
        applied = max(applied, log.log.snapshot_index)
        if applied > log.log.last_index:
            raise InvalidArgument(f"invalid applied={applied}: the log ends at {log.log.last_index}")
        bootstrap = &log.log.configurations.front().second
        if log.log.snapshot_index == 0 and bootstrap.incoming.empty():
            add_members(voters, False, bootstrap)
            add_members(learners, True, bootstrap)
            if not configuration_valid(bootstrap):
                raise InvalidArgument(f"invalid voters={sorted(voters)} with learners={sorted(learners)}: expected at least "
                                      "one voter, ids from 1 on, and each id once")
        for member, place in ({} if places is None else places).items():
            if not 0 < len(place) <= MEMBER_PLACE_MAX:
                raise InvalidArgument(f"invalid place of {len(place)} bytes for member {member}: expected 1 to "
                                      f"{MEMBER_PLACE_MAX}")
            core.known_endpoints[member] = place
        core.history.acknowledged_index, core.history.acknowledged_term = acknowledged
        move_log(&core.log, &log.log)
        log.owned_by_raft = True
        core.current_term = term
        core.voted_for = vote
        core.commit_index = max(commit, applied)
        core.last_applied = core.applying = applied
        core.persisted_index = core.submitted_index = core.log.last_index
        core.submitted_hard_state.term = term
        core.submitted_hard_state.vote = vote
        core.submitted_hard_state.commit = core.commit_index
        core.configuration_index = core.log.configurations.back().first
        core.history.is_compared = history is not None
        history = history or b""
        load_history(core, history, len(history), &log.evicted_spans)
        # With leases, this node may have promised before the restart not to vote. If it voted at once, a new leader could
        # commit writes while the old one still serves reads.
        core.last_leader_contact_us = now
        # If every run began at the same token, a late answer to an earlier run could give a new read an old index.
        core.read_token = 0 if core.mutation == READ_TOKEN_REUSED else random_below(core, <uint64_t>1 << 62) ^ now
        reset_election_deadline(core)
        save_previous_state(core)
        if broken_invariant(core) != NULL or broken_log_invariant(core) != NULL:
            raise InvalidArgument("invalid log or hard_state: " + (
                broken_invariant(core) or broken_log_invariant(core)).decode())

    def __dealloc__(self):
        if self.core != NULL:
            log_clear(&self.core.log)
            del self.core

    cdef int enter(self) except -1:
        if quorate_enter(&self.busy):
            raise InvalidArgument("this Raft is in use by another thread: call it from one thread at a time")
        return 0

    def step(self, Event event not None, /):
        """Process ``event`` and return the :class:`Update` that follows from it.

        Releases the GIL. Raises InvalidArgument if another thread is in this node. Raises InvariantBroken if an invariant of
        the protocol is violated; then the node has failed, and every further step raises it again.
        """
        cdef Update update = Update.__new__(Update)
        cdef int failed
        self.enter()
        try:
            with nogil:
                failed = raft_step(self.core, &event.native, &update.native)
        finally:
            quorate_leave(&self.busy)
        if failed:
            self.fail(event)
        return update

    cdef int fail(self, object event) except -1:
        if self.failure is None:
            words = broken_invariant(self.core)
            if words == NULL:
                words = broken_log_invariant(self.core)
            reason = words.decode() if words != NULL else "a step failed before it was complete"
            self.failure = f"node {self.core.id}: {reason}. After {event!r}. State: {self.copy_state()!r}"
        raise InvariantBroken(self.failure)

    @property
    def id(self):
        """Id of this node."""
        return self.core.id

    @property
    def group(self):
        """Id of its Raft group."""
        return self.core.group

    @property
    def incarnation(self):
        """Identifies this node's data directory; 0 if the group does not use incarnations."""
        return self.core.incarnation

    @property
    def role(self):
        """"follower", "pre_candidate", "candidate" or "leader"."""
        return ROLE_NAMES[self.core.role]

    @property
    def term(self):
        """Current term."""
        return self.core.current_term

    @property
    def leader(self):
        """Id of this term's leader, 0 if not known."""
        return self.core.leader

    @property
    def commit(self):
        """Commit index."""
        return self.core.commit_index

    @property
    def applied(self):
        """Index up to which the state machine has applied the log."""
        return self.core.last_applied

    @property
    def deadline(self):
        """Time at which the next Tick is due, in microseconds."""
        return next_deadline(self.core)

    @property
    def log(self):
        """A read-only view of the log."""
        cdef LogView view = LogView.__new__(LogView)
        view.raft = self
        return view

    @property
    def configuration(self):
        """The :class:`Configuration` in force: the newest in the log, committed or not (Raft §6)."""
        self.enter()
        try:
            return configuration_object(self.core.configuration_index, configuration_of(self.core))
        finally:
            quorate_leave(&self.busy)

    @property
    def base_for_peers(self):
        """The highest ``base`` of :class:`Compact` that leaves every peer which is catching up the entries that it needs."""
        self.enter()
        try:
            return base_for_peers(self.core)
        finally:
            quorate_leave(&self.busy)

    def take_turn(self, bint is_wanted, /):
        """Say whether a snapshot is due or is being written. Return whether it is this node's turn to write one."""
        self.enter()
        try:
            self.core.wants_turn = is_wanted
            return has_turn(self.core)
        finally:
            quorate_leave(&self.busy)

    def configuration_at(self, uint64_t index, /):
        """Return the :class:`Configuration` in force at ``index``, for a snapshot that ends there."""
        cdef uint64_t at
        cdef Configuration *configuration
        self.enter()
        try:
            log_check(&self.core.log, index, True)
            configuration = log_configuration(&self.core.log, index, &at)
            return configuration_object(at, configuration)
        finally:
            quorate_leave(&self.busy)

    def history_at(self, uint64_t index, /):
        """Return the bytes to store beside a snapshot that ends at ``index``: an own one, or one whose last chunk has arrived.

        Raises InvalidArgument for any other index that is not committed.
        """
        cdef Core *core = self.core
        cdef vector[uint8_t] encoded
        self.enter()
        try:
            if index > core.commit_index and not (core.incoming_snapshot.done and index == core.incoming_snapshot.index):
                raise InvalidArgument(f"invalid snapshot index {index}: the commit index is {core.commit_index}")
            history_for_snapshot(core, index, &encoded)
            return PyBytes_FromStringAndSize(<const char *>encoded.data(), encoded.size())
        finally:
            quorate_leave(&self.busy)

    def history_report(self):
        """Return a :class:`HistoryReport`, which says whether a disk has gone back in time."""
        cdef History *history = &self.core.history
        self.enter()
        try:
            return types.HistoryReport(
                tuple([dissenter.first for dissenter in history.dissenters]), history.conflict_index, history.is_outvoted,
                history.rollbacks, missing_entries(self.core), (history.acknowledged_index, history.acknowledged_term),
            )
        finally:
            quorate_leave(&self.busy)

    def state(self):
        """Return a readable copy of the state, for operators and tests."""
        self.enter()
        try:
            return self.copy_state()
        finally:
            quorate_leave(&self.busy)

    cdef object copy_state(self):
        cdef Core *core = self.core
        cdef ordered_map[uint64_t, Progress].iterator member = core.progress.begin()
        cdef Progress *peer
        cdef int i
        progress = {}
        while member != core.progress.end():
            peer = &dereference(member).second
            paused = peer.snapshot_waiting if peer.mode == SNAPSHOT else peer.paused if peer.mode == PROBE else (
                peer.inflights.size() >= core.settings.max_inflight_messages
                or peer.inflight_bytes >= core.settings.max_inflight_bytes
            )
            progress[dereference(member).first] = ProgressState(
                PROGRESS_NAMES[peer.mode], peer.match_index, peer.next_index, peer.inflights.size(), peer.inflight_bytes,
                bool(paused), bool(is_recently_active(core, peer)), peer.learner, peer.snapshot_index, peer.snapshot_offset,
            )
            postincrement(member)
        return RaftState(
            core.id, ROLE_NAMES[core.role], core.current_term, core.voted_for, core.leader, core.commit_index,
            core.last_applied, core.log.snapshot_index + 1, core.log.last_index, core.log.snapshot_index,
            core.persisted_index, configuration_object(core.configuration_index, configuration_of(core)), progress,
            core.transfer_target,
            {REJECTION_NAMES[i]: core.rejected[i] for i in range(REJECTIONS) if core.rejected[i]},
            core.lease_until_us, next_deadline(core), core.uncommitted_bytes, core.failed,
        )

    def __repr__(self):
        return (f"<Raft {self.core.id} {self.role} term {self.core.current_term} leader {self.core.leader} "
                f"commit {self.core.commit_index} last {self.core.log.last_index}>")


@cython.final
cdef class LogView:
    """A read-only view of the log of a :class:`Raft`."""

    @property
    def first_index(self):
        """Index of the first entry."""
        return self.raft.core.log.snapshot_index + 1

    @property
    def last_index(self):
        """Index of the last entry, or of the snapshot if there is none."""
        return self.raft.core.log.last_index

    @property
    def snapshot_index(self):
        """Index of the last entry that was compacted."""
        return self.raft.core.log.snapshot_index

    @property
    def snapshot_term(self):
        """Term of the entry at ``snapshot_index``."""
        return self.raft.core.log.snapshot_term

    @property
    def evicted_index(self):
        """Index of the last entry that is not in memory, because it was compacted or evicted."""
        return self.raft.core.log.evicted_index

    @property
    def payload_bytes(self):
        """Payload of the entries in memory, in bytes."""
        return self.raft.core.log.payload_bytes

    def __len__(self):
        return log_length(&self.raft.core.log)

    def term(self, uint64_t index, /):
        """Return the term at ``index``. Raises Compacted before the log, InvalidArgument after it."""
        cdef uint64_t term
        self.raft.enter()
        try:
            log_check(&self.raft.core.log, index, True)
            log_term(&self.raft.core.log, index, &term)
            return term
        finally:
            quorate_leave(&self.raft.busy)

    def entries(self, uint64_t lo, uint64_t hi, /):
        """Return the entries from ``lo`` to ``hi`` - 1. Raises Compacted or InvalidArgument if the log does not have them."""
        self.raft.enter()
        try:
            return log_entries(&self.raft.core.log, lo, hi)
        finally:
            quorate_leave(&self.raft.busy)

    def __repr__(self):
        return f"<log of node {self.raft.core.id}: {self.first_index}..{self.last_index}>"
