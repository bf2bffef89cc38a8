"""The Python class for the output of a step."""

ROLE_NAMES = ("follower", "pre_candidate", "candidate", "leader")


cdef list message_handles(vector[NativeMessage] *source):
    cdef size_t i
    cdef list messages = []
    for i in range(source.size()):
        messages.append(message_from(&source[0][i]))
    return messages


@cython.final
cdef class Update:
    """The tasks that one step leaves to its caller, in this order:

    1. Write ``hard_state``, ``entries`` and ``snapshot_chunk``. If ``sync`` is true, make them durable, and then report
       ``Persisted(ticket, index, term)`` with index and term of the last entry. Writes must become durable in the order of
       their tickets.
    2. Send ``messages`` at once, without waiting for the disk.
    3. Send ``messages_after_persistence`` when the writes of all updates up to this one are durable, because these messages
       promise them.
    4. Apply ``apply`` in order, and report ``Applied(last index)``.
    5. Answer ``reads`` and ``proposals``. Answer each of ``fetches`` with one ``Fetched``, at any later time.
    6. Send ``Tick`` at ``deadline`` (microseconds) if no other event comes before.
    """

    def __init__(self):
        raise TypeError("Update cannot be called: Raft.step() returns updates")

    @property
    def ticket(self):
        """Identifies the writes of this update in ``Persisted``; 0 if there are none."""
        return self.native.ticket

    @property
    def hard_state(self):
        """:class:`HardState` to write, or None."""
        if not self.native.has_hard_state:
            return None
        return types.HardState(self.native.hard_state.term, self.native.hard_state.vote, self.native.hard_state.commit)

    @property
    def sync(self):
        """Whether the writes must be durable. A commit index alone need not be."""
        return self.native.sync

    @property
    def first_index(self):
        """Index of the first of ``entries``, which replace all stored entries from there on; 0 if there are none."""
        return self.native.first_index

    @property
    def entries(self):
        """Entries to write, as a list of :class:`Entry`."""
        return list_entries(self.native.first_index, &self.native.entries)

    @property
    def snapshot_chunk(self):
        """A :class:`SnapshotChunk` to write, or None."""
        cdef SnapshotChunk *chunk = &self.native.chunk
        if not self.native.has_chunk:
            return None
        return types.SnapshotChunk(
            chunk.index, chunk.term, chunk.offset,
            PyBytes_FromStringAndSize(<const char *>entry_bytes(<const entry *>&chunk.data), chunk.data.length),
            chunk.size, chunk.digest, chunk.done, configuration_object(chunk.configuration_index, &chunk.configuration),
        )

    @property
    def messages(self):
        """Messages that may be sent at once."""
        if self.cached_messages is None:
            self.cached_messages = message_handles(&self.native.messages)
        return self.cached_messages

    @property
    def messages_after_persistence(self):
        """Messages that may be sent when the writes of all updates up to this one are durable."""
        if self.cached_after is None:
            self.cached_after = message_handles(&self.native.messages_after)
        return self.cached_after

    @property
    def apply(self):
        """Committed entries for the state machine, in order, including no-ops and configurations."""
        return list_entries(self.native.apply_index, &self.native.apply)

    @property
    def reads(self):
        """Reads that can be served now, or are refused: a list of :class:`ReadResult`."""
        return [types.ReadResult(self.native.reads[i].id, self.native.reads[i].index, STATUS_NAMES[self.native.reads[i].status])
                for i in range(self.native.reads.size())]

    @property
    def proposals(self):
        """Outcomes of proposals: a list of :class:`ProposalResult`."""
        return [types.ProposalResult(self.native.proposals[i].id, STATUS_NAMES[self.native.proposals[i].status],
                               self.native.proposals[i].index, self.native.proposals[i].term,
                               self.native.proposals[i].leader)
                for i in range(self.native.proposals.size())]

    @property
    def fetches(self):
        """Entries to read from the log on disk: a list of :class:`Fetch`. Empty unless the node evicts entries."""
        return [types.Fetch(fetch.id, fetch.peer, fetch.first_index, fetch.last_index, fetch.term, fetch.max_bytes)
                for fetch in self.native.fetches]

    @property
    def deadline(self):
        """Time at which the next Tick is due, in microseconds."""
        return self.native.deadline_us

    @property
    def role(self):
        return ROLE_NAMES[self.native.role]

    @property
    def term(self):
        return self.native.term

    @property
    def leader(self):
        """Id of the leader of this term, 0 if not known."""
        return self.native.leader

    @property
    def commit(self):
        return self.native.commit

    cdef tuple as_tuple(self):
        return (self.ticket, self.hard_state, self.sync, self.first_index, self.entries, self.snapshot_chunk,
                self.messages, self.messages_after_persistence, self.apply, self.reads, self.proposals, self.deadline,
                self.role, self.term, self.leader, self.commit, self.fetches)

    def __eq__(self, other):
        if type(other) is not Update:
            return NotImplemented
        return self.as_tuple() == (<Update>other).as_tuple()

    def __hash__(self):
        return hash((self.native.ticket, self.native.term, self.native.commit, self.native.deadline_us))

    def __reduce__(self):
        from quorate.raft._raft import decode, encode
        return decode, (encode(self),)

    def __repr__(self):
        parts = [f"{self.role} term {self.term} leader {self.leader} commit {self.commit}"]
        if self.native.ticket:
            parts.append(f"ticket {self.native.ticket}")
        if self.native.has_hard_state:
            parts.append(f"{self.hard_state}")
        for name in ("entries", "messages", "messages_after_persistence", "apply", "reads", "proposals", "fetches"):
            value = getattr(self, name)
            if value:
                if name in ("entries", "apply"):
                    value = [f"{entry.index}@{entry.term}" for entry in value]
                parts.append(f"{name} {value}")
        if self.native.has_chunk:
            parts.append(f"snapshot {self.native.chunk.index} at {self.native.chunk.offset}")
        return f"<Update {'; '.join(parts)}>"
