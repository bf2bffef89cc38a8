"""The Python class for messages between nodes, which wraps the native struct.

``FIELDS`` names the fields of each type of message as Figure 2 of the paper does, and says where the struct stores them.
"""

cdef enum:
    F_INDEX = 1
    F_LOG_TERM
    F_COMMIT
    F_ROUND
    F_ID
    F_REJECT_INDEX
    F_HINT_INDEX
    F_HINT_TERM
    F_OFFSET
    F_LENGTH
    F_SIZE
    F_DIGEST
    F_CONFIGURATION_INDEX
    F_LEADER
    F_PRE_VOTE
    F_TRANSFER
    F_SUCCESS
    F_QUIET
    F_STATUS
    F_CONFIGURATION
    F_ENTRIES
    F_FORWARDED
    F_DATA


STATUS_NAMES = (
    "accepted", "forwarded", "no_leader", "not_leader", "overloaded", "transferring", "change_in_flight",
    "no_commit_in_term", "invalid", "disk_stalled", "not_voter", "leader_changed", "no_room",
)  # fmt: skip

TYPE_NAMES = (
    "", "RequestVote", "RequestVoteResponse", "AppendEntries", "AppendEntriesResponse", "Heartbeat", "HeartbeatResponse",
    "InstallSnapshot", "InstallSnapshotResponse", "TimeoutNow", "ForwardProposal", "ForwardProposalResponse",
    "ForwardRead", "ForwardReadResponse",
)  # fmt: skip

# The fields of each type, and where the struct stores them.
FIELDS = {
    "RequestVote": {
        "last_log_index": F_INDEX, "last_log_term": F_LOG_TERM, "pre_vote": F_PRE_VOTE, "transfer": F_TRANSFER,
        "configuration_index": F_CONFIGURATION_INDEX,
    },
    "RequestVoteResponse": {"granted": F_SUCCESS, "pre_vote": F_PRE_VOTE},
    "AppendEntries": {
        "prev_log_index": F_INDEX, "prev_log_term": F_LOG_TERM, "entries": F_ENTRIES, "leader_commit": F_COMMIT,
        "round": F_ROUND, "quiet": F_QUIET, "mark": F_ID,
    },
    "AppendEntriesResponse": {
        "success": F_SUCCESS, "match_index": F_INDEX, "reject_index": F_REJECT_INDEX, "hint_index": F_HINT_INDEX,
        "hint_term": F_HINT_TERM, "round": F_ROUND, "mark": F_ID,
    },
    "Heartbeat": {
        "leader_commit": F_COMMIT, "round": F_ROUND, "mark": F_ID, "comparison": F_OFFSET, "lost_index": F_HINT_INDEX,
    },
    "HeartbeatResponse": {"round": F_ROUND, "mark": F_ID, "comparison": F_OFFSET, "lacked_index": F_REJECT_INDEX},
    "InstallSnapshot": {
        "snapshot_index": F_INDEX, "snapshot_term": F_LOG_TERM, "configuration": F_CONFIGURATION, "offset": F_OFFSET,
        "length": F_LENGTH, "size": F_SIZE, "digest": F_DIGEST, "data": F_DATA, "round": F_ROUND, "mark": F_ID,
    },
    "InstallSnapshotResponse": {
        "success": F_SUCCESS, "snapshot_index": F_INDEX, "snapshot_term": F_LOG_TERM, "offset": F_OFFSET,
        "round": F_ROUND, "mark": F_ID,
    },
    "TimeoutNow": {},
    "ForwardProposal": {"id": F_ID, "entries": F_FORWARDED},
    "ForwardProposalResponse": {"id": F_ID, "status": F_STATUS, "index": F_INDEX, "leader": F_LEADER},
    "ForwardRead": {"id": F_ID},
    "ForwardReadResponse": {"id": F_ID, "index": F_INDEX, "status": F_STATUS},
}  # fmt: skip
FIELDS_BY_NUMBER = [FIELDS.get(name, {}) for name in TYPE_NAMES]
ANY_FIELD = {name: code for fields in FIELDS.values() for name, code in fields.items()}
COMMON = ("group", "sender", "receiver", "term", "incarnation")


cdef list list_entries(uint64_t first_index, const vector[EntryRef] *entries):
    cdef size_t i
    cdef list result = []
    for i in range(entries.size()):
        result.append(entry_object(first_index + i, <const entry *>&entries[0][i]))
    return result


cdef int fill_entries(object source, vector[EntryRef] *entries) except -1:
    """Fill ``entries`` from :class:`Entry` tuples, or from bytes-like objects, which become commands."""
    cdef EntryRef ref
    entries.clear()
    for item in source:
        if isinstance(item, Entry):
            if not 0 <= item.kind < ENTRY_KINDS:
                raise InvalidArgument(f"invalid entry kind {item.kind}: expected COMMAND, NOOP or CONFIGURATION")
            entry_from_data(item.data, item.term, item.kind, &ref)
        else:
            entry_from_data(item, 0, 0, &ref)
        entries.push_back(ref)
    return 0


cdef Message message_from(NativeMessage *source):
    """Return a handle that takes over the content of ``source``."""
    cdef Message message = Message.__new__(Message)
    message.native = move(source[0])
    return message


@cython.final
cdef class Message:
    """One message of the protocol. The core creates messages; tests and tools can build any with :meth:`make`.

    Every message has ``type``, ``group``, ``sender``, ``receiver``, ``term`` and the sender's ``incarnation``. The other
    attributes depend on the type; an attribute of another type is 0 or empty.

    >>> Message.make("Heartbeat", sender=1, receiver=2, term=3, leader_commit=7)
    <Heartbeat 1→2 term 3 leader_commit 7>
    """

    def __init__(self):
        raise TypeError("Message cannot be called: use Message.make(type, ...)")

    @staticmethod
    def make(str type, **fields):
        """Return a message of ``type`` with ``fields``. Raises InvalidArgument for an unknown type or field."""
        cdef Message message = Message.__new__(Message)
        if type not in FIELDS:
            raise InvalidArgument(f"unknown message type {type!r}: expected one of {', '.join(FIELDS)}")
        message.native.type = <uint8_t>TYPE_NAMES.index(type)
        known = FIELDS[type]
        for name, value in fields.items():
            if name == "group":
                message.native.group = value
            elif name == "sender":
                message.native.sender = value
            elif name == "receiver":
                message.native.receiver = value
            elif name == "term":
                message.native.term = value
            elif name == "incarnation":
                message.native.incarnation = value
            elif name in known:
                message.set_field(known[name], value)
            else:
                raise InvalidArgument(f"unknown field {name!r} of {type}: expected one of {', '.join((*COMMON, *known))}")
        return message

    @property
    def type(self):
        """Name of the RPC, as in Figure 2 of the paper."""
        return TYPE_NAMES[self.native.type] if self.native.type < MESSAGE_TYPES else ""

    @property
    def group(self):
        """Id of the Raft group."""
        return self.native.group

    @property
    def sender(self):
        """Id of the node that sends it."""
        return self.native.sender

    @property
    def receiver(self):
        """Id of the node that receives it."""
        return self.native.receiver

    @property
    def term(self):
        """The sender's term; of a pre-vote, the term that it asks about."""
        return self.native.term

    @property
    def incarnation(self):
        """The sender's incarnation; 0 if identities are not in use."""
        return self.native.incarnation

    cdef object field(self, int code):
        cdef NativeMessage *native = &self.native
        if code == F_INDEX:
            return native.index
        if code == F_LOG_TERM:
            return native.log_term
        if code == F_COMMIT:
            return native.commit
        if code == F_ROUND:
            return native.round
        if code == F_ID:
            return native.id
        if code == F_REJECT_INDEX:
            return native.reject_index
        if code == F_HINT_INDEX:
            return native.hint_index
        if code == F_HINT_TERM:
            return native.hint_term
        if code == F_OFFSET:
            return native.offset
        if code == F_LENGTH:
            return native.length
        if code == F_SIZE:
            return native.size
        if code == F_DIGEST:
            return native.digest
        if code == F_CONFIGURATION_INDEX:
            return native.configuration_index
        if code == F_LEADER:
            return native.leader
        if code == F_PRE_VOTE:
            return native.pre_vote
        if code == F_TRANSFER:
            return native.transfer
        if code == F_SUCCESS:
            return native.success
        if code == F_QUIET:
            return native.quiet
        if code == F_STATUS:
            return STATUS_NAMES[native.status] if native.status < len(STATUS_NAMES) else f"unknown {native.status}"
        if code == F_CONFIGURATION:
            return configuration_object(native.configuration_index, &native.configuration)
        if code == F_ENTRIES:
            return list_entries(native.index + 1, &native.entries)
        if code == F_FORWARDED:
            return list_entries(0, &native.entries)
        return PyBytes_FromStringAndSize(<const char *>entry_bytes(<const entry *>&native.data), native.data.length)

    cdef int set_field(self, int code, object value) except -1:
        cdef NativeMessage *native = &self.native
        if code == F_INDEX:
            native.index = value
        elif code == F_LOG_TERM:
            native.log_term = value
        elif code == F_COMMIT:
            native.commit = value
        elif code == F_ROUND:
            native.round = value
        elif code == F_ID:
            native.id = value
        elif code == F_REJECT_INDEX:
            native.reject_index = value
        elif code == F_HINT_INDEX:
            native.hint_index = value
        elif code == F_HINT_TERM:
            native.hint_term = value
        elif code == F_OFFSET:
            native.offset = value
        elif code == F_LENGTH:
            native.length = value
        elif code == F_SIZE:
            native.size = value
        elif code == F_DIGEST:
            native.digest = value
        elif code == F_CONFIGURATION_INDEX:
            native.configuration_index = value
        elif code == F_LEADER:
            native.leader = value
        elif code == F_PRE_VOTE:
            native.pre_vote = bool(value)
        elif code == F_TRANSFER:
            native.transfer = bool(value)
        elif code == F_SUCCESS:
            native.success = bool(value)
        elif code == F_QUIET:
            native.quiet = bool(value)
        elif code == F_STATUS:
            native.status = <uint8_t>STATUS_NAMES.index(value)
        elif code == F_CONFIGURATION:
            configuration_from_object(value, &native.configuration)
            native.configuration_index = value.index
        elif code == F_ENTRIES or code == F_FORWARDED:
            fill_entries(value, &native.entries)
        else:
            entry_from_data(value, 0, 0, &native.data)
        return 0

    def __getattr__(self, name):
        cdef dict known = FIELDS_BY_NUMBER[self.native.type]
        code = known.get(name)
        if code is not None:
            return self.field(code)
        if name not in ANY_FIELD:
            raise AttributeError(f"{self.type} has no attribute {name!r}")
        code = ANY_FIELD[name]
        if code in (F_ENTRIES, F_FORWARDED):
            return []
        if code == F_DATA:
            return b""
        if code == F_STATUS:
            return ""
        if code in (F_PRE_VOTE, F_TRANSFER, F_SUCCESS, F_QUIET):
            return False
        return None if code == F_CONFIGURATION else 0

    def with_data(self, data):
        """Return a copy of an InstallSnapshot that contains the chunk. Raises InvalidArgument if its length is wrong."""
        cdef Message message
        if self.native.type != INSTALL_SNAPSHOT:
            raise InvalidArgument(f"cannot add snapshot data to {self.type}: only InstallSnapshot has any")
        if <uint64_t> len(data) != self.native.length:
            raise InvalidArgument(f"invalid chunk of {len(data)} bytes: the message asks for {self.native.length}")
        message = Message.__new__(Message)
        message.native = self.native
        entry_from_data(data, 0, 0, &message.native.data)
        return message

    def __eq__(self, other):
        cdef Message that
        if type(other) is not Message:
            return NotImplemented
        that = other
        if (self.native.type != that.native.type or self.native.group != that.native.group
                or self.native.sender != that.native.sender or self.native.receiver != that.native.receiver
                or self.native.term != that.native.term or self.native.incarnation != that.native.incarnation):
            return False
        for code in FIELDS_BY_NUMBER[self.native.type].values():
            if self.field(code) != that.field(code):
                return False
        return True

    def __hash__(self):
        return hash((self.native.type, self.native.sender, self.native.receiver, self.native.term, self.native.index))

    def __reduce__(self):
        from quorate.raft._raft import decode, encode
        return decode, (encode(self),)

    def __repr__(self):
        parts = [f"{self.type} {self.native.sender}→{self.native.receiver} term {self.native.term}"]
        for name, code in FIELDS_BY_NUMBER[self.native.type].items():
            value = self.field(code)
            if code == F_DATA:
                if value:
                    parts.append(f"{len(value)} B")
            elif code in (F_ENTRIES, F_FORWARDED):
                parts.append("entries [" + ", ".join(f"{entry.index}@{entry.term}" for entry in value) + "]")
            elif code in (F_PRE_VOTE, F_TRANSFER, F_QUIET):
                if value:
                    parts.append(name)
            elif code == F_SUCCESS:
                parts.append(name if value else "rejected")
            elif code == F_CONFIGURATION:
                parts.append(f"configuration {list(value.incoming)}")
            elif value or code == F_INDEX:
                parts.append(f"{name} {value}")
        if self.native.group:
            parts.append(f"group {self.native.group}")
        return f"<{' '.join(parts)}>"
