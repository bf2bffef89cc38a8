"""The Python classes for the input of a step: one small class for each event.

``now`` is the time of the event in microseconds of a monotonic clock. Events are values: they can be compared, printed, stored,
and fed to another node.
"""

CHANGE_NUMBER = {AddVoter: ADD_VOTER, AddLearner: ADD_LEARNER, RemoveMember: REMOVE_MEMBER,
                 MoveMember: MOVE_MEMBER}
JOINT_NAMES = ("auto", "explicit", "leave")


cdef class Event:
    """Base of all events. ``now`` is the time of the event in microseconds of a monotonic clock."""

    fields = ()

    @property
    def now(self):
        return self.native.now_us

    def __eq__(self, other):
        if type(self) is not type(other):
            return NotImplemented
        return all(getattr(self, name) == getattr(other, name) for name in (*self.fields, "now"))

    def __hash__(self):
        return hash((type(self), self.native.now_us, self.native.id, self.native.index))

    def __reduce__(self):
        from quorate.raft._raft import decode, encode
        return decode, (encode(self),)

    def __repr__(self):
        inside = ", ".join(f"{name}={getattr(self, name)!r}" for name in (*self.fields, "now"))
        return f"{type(self).__name__}({inside})"


@cython.final
cdef class Tick(Event):
    """Run the timers that are due.

    No other event does. So a process that was paused can first read the messages that wait for it.
    """

    def __init__(self, uint64_t now):
        self.native.type = TICK
        self.native.now_us = now


@cython.final
cdef class Receive(Event):
    """A message from another node."""

    fields = ("message",)

    def __init__(self, Message message not None, uint64_t now):
        self.native.type = RECEIVE
        self.native.now_us = now
        self.native.message = &message.native
        self.message = message


@cython.final
cdef class Propose(Event):
    """Append ``data`` to the log: bytes for one entry, or a list of bytes for several.

    The outcome is in ``Update.proposals`` under ``id``; several entries have consecutive indexes from its ``index`` on.
    With ``frees`` the entries only free resources, and are accepted while disks are full.
    """

    fields = ("data", "id")

    def __init__(self, data, uint64_t id=0, *, frees=False, uint64_t now):
        self.native.type = PROPOSE
        self.native.now_us = now
        self.native.id = id
        self.native.mode = 1 if frees else 0
        fill_entries(data if isinstance(data, (list, tuple)) else (data,), &self.native.entries)
        if self.native.entries.empty():
            raise InvalidArgument(f"invalid proposal {data!r}: it needs at least one entry")

    @property
    def data(self):
        return [entry.data for entry in list_entries(0, &self.native.entries)]

    @property
    def id(self):
        return self.native.id

    @property
    def frees(self):
        return self.native.mode == 1


@cython.final
cdef class ProposeChange(Event):
    """Change the members, by a sequence of AddVoter, AddLearner, RemoveMember and MoveMember (Raft §6; dissertation §4).

    With ``joint="auto"`` a change of one voter takes effect in one step. A larger one goes through a joint configuration, which
    the leader ends by itself. With ``"explicit"`` every change is joint until ``ProposeChange(joint="leave")``.
    """

    fields = ("changes", "id", "joint")

    def __init__(self, changes=(), uint64_t id=0, joint="auto", *, uint64_t now):
        cdef Change change
        self.native.type = PROPOSE_CHANGE
        self.native.now_us = now
        self.native.id = id
        if joint not in JOINT_NAMES:
            raise InvalidArgument(f"invalid joint={joint!r}: expected one of {', '.join(JOINT_NAMES)}")
        self.native.mode = <unsigned char>JOINT_NAMES.index(joint)
        for member_change in changes:
            if type(member_change) not in CHANGE_NUMBER:
                raise InvalidArgument(f"invalid change {member_change!r}: expected AddVoter, AddLearner, RemoveMember or "
                                      "MoveMember")
            change.type = CHANGE_NUMBER[type(member_change)]
            change.id = member_change.id
            change.incarnation = getattr(member_change, "incarnation", 0)
            change.endpoint = getattr(member_change, "place", b"")
            if change.endpoint.size() > MEMBER_PLACE_MAX:
                raise InvalidArgument(f"place too long: {change.endpoint.size()} bytes; the limit is {MEMBER_PLACE_MAX}")
            self.native.changes.push_back(change)

    @property
    def changes(self):
        changes = []
        for i in range(self.native.changes.size()):
            if self.native.changes[i].type == REMOVE_MEMBER:
                changes.append(RemoveMember(self.native.changes[i].id))
            elif self.native.changes[i].type == MOVE_MEMBER:
                changes.append(MoveMember(self.native.changes[i].id, self.native.changes[i].endpoint))
            else:
                kind = AddVoter if self.native.changes[i].type == ADD_VOTER else AddLearner
                changes.append(kind(self.native.changes[i].id, self.native.changes[i].incarnation,
                                  self.native.changes[i].endpoint))
        return tuple(changes)

    @property
    def id(self):
        return self.native.id

    @property
    def joint(self):
        return JOINT_NAMES[self.native.mode]


@cython.final
cdef class Persisted(Event):
    """The writes of all updates up to ``ticket`` are durable. Their last entry has ``index`` and ``term``; without one, 0."""

    fields = ("ticket", "index", "term")

    def __init__(self, uint64_t ticket, uint64_t index=0, uint64_t term=0, *, uint64_t now):
        self.native.type = PERSISTED
        self.native.now_us = now
        self.native.ticket = ticket
        self.native.index = index
        self.native.term = term

    @property
    def ticket(self):
        return self.native.ticket

    @property
    def index(self):
        return self.native.index

    @property
    def term(self):
        return self.native.term


@cython.final
cdef class Applied(Event):
    """The state machine has applied the entries up to ``index``."""

    fields = ("index",)

    def __init__(self, uint64_t index, uint64_t now):
        self.native.type = APPLIED
        self.native.now_us = now
        self.native.index = index

    @property
    def index(self):
        return self.native.index


@cython.final
cdef class SnapshotPersisted(Event):
    """The snapshot from the leader is durable, and the state machine has loaded it."""

    fields = ("index", "term")

    def __init__(self, uint64_t index, uint64_t term, uint64_t now):
        self.native.type = SNAPSHOT_PERSISTED
        self.native.now_us = now
        self.native.index = index
        self.native.term = term

    @property
    def index(self):
        return self.native.index

    @property
    def term(self):
        return self.native.term


@cython.final
cdef class SnapshotFailed(Event):
    """The snapshot at ``index`` could not be sent to ``peer``, or (``peer`` 0) not be installed on this node."""

    fields = ("index", "peer")

    def __init__(self, uint64_t index, uint64_t peer=0, *, uint64_t now):
        self.native.type = SNAPSHOT_FAILED
        self.native.now_us = now
        self.native.index = index
        self.native.id = peer

    @property
    def index(self):
        return self.native.index

    @property
    def peer(self):
        return self.native.id


@cython.final
cdef class ReadIndex(Event):
    """Begin a linearizable read (dissertation §6.4). The outcome is in ``Update.reads`` under ``id``."""

    fields = ("id",)

    def __init__(self, uint64_t id, uint64_t now):
        self.native.type = READ_INDEX
        self.native.now_us = now
        self.native.id = id

    @property
    def id(self):
        return self.native.id


@cython.final
cdef class TransferLeadership(Event):
    """Transfer leadership to ``target`` (dissertation §3.10).

    ``Update.proposals`` reports under ``id`` whether the transfer began.
    """

    fields = ("target", "id")

    def __init__(self, uint64_t target, uint64_t id=0, *, uint64_t now):
        self.native.type = TRANSFER_LEADERSHIP
        self.native.now_us = now
        self.native.id = target
        self.native.ticket = id

    @property
    def target(self):
        return self.native.id

    @property
    def id(self):
        return self.native.ticket


@cython.final
cdef class Campaign(Event):
    """Campaign now, without waiting for the election timeout."""

    def __init__(self, uint64_t now):
        self.native.type = CAMPAIGN
        self.native.now_us = now


@cython.final
cdef class ForgetLeader(Event):
    """Act as if the leader had been silent, and vote for other candidates. A promise of a lease is kept."""

    def __init__(self, uint64_t now):
        self.native.type = FORGET_LEADER
        self.native.now_us = now


@cython.final
cdef class Compact(Event):
    """This node has written a snapshot of ``size`` bytes up to ``index``: compact the log that it replaces (Raft §7).

    ``digest`` distinguishes two snapshots with the same index, so that a transfer resumes only with the same bytes. The log is
    compacted up to ``base``, which is at most ``index``. By default it keeps the tail that ``RaftConfig`` asks for.
    """

    @property
    def fields(self):
        return ("index", "size", "digest", "base") if self.native.mode else ("index", "size", "digest")

    @property
    def base(self):
        return self.native.ticket if self.native.mode else None

    def __init__(self, uint64_t index, uint64_t size, uint64_t digest=0, *, base=None, uint64_t now):
        self.native.mode = base is not None
        self.native.ticket = base or 0
        self.native.type = COMPACT
        self.native.now_us = now
        self.native.index = index
        self.native.size = size
        self.native.digest = digest

    @property
    def index(self):
        return self.native.index

    @property
    def size(self):
        return self.native.size

    @property
    def digest(self):
        return self.native.digest


@cython.final
cdef class Fetched(Event):
    """The answer to the :class:`Fetch` with this ``id`` and ``peer``.

    ``entries`` are consecutive, and begin at its ``first_index``. There are none if the log could not be read.
    """

    fields = ("id", "peer", "entries")

    def __init__(self, uint64_t id, uint64_t peer, entries, *, uint64_t now):
        cdef EntryRef ref
        self.native.type = FETCHED
        self.native.now_us = now
        self.native.ticket = id
        self.native.id = peer
        for index, term, kind, data in entries:
            if self.native.entries.empty():
                self.native.index = index
            if index != self.native.index + self.native.entries.size() or not 0 <= kind < ENTRY_KINDS:
                raise InvalidArgument(f"invalid fetched entry {index} of kind {kind}: expected consecutive entries of the log")
            entry_from_data(data, term, kind, &ref)
            self.native.entries.push_back(ref)

    @property
    def id(self):
        return self.native.ticket

    @property
    def peer(self):
        return self.native.id

    @property
    def entries(self):
        return list_entries(self.native.index, &self.native.entries)


@cython.final
cdef class Unreachable(Event):
    """Messages to ``peer`` cannot be delivered; those that were sent ahead are probably lost."""

    fields = ("peer",)

    def __init__(self, uint64_t peer, uint64_t now):
        self.native.type = UNREACHABLE
        self.native.now_us = now
        self.native.id = peer

    @property
    def peer(self):
        return self.native.id


@cython.final
cdef class LeaderConnectionClosed(Event):
    """The connection from the leader was closed, so it has probably died: ask for pre-votes after a short random delay."""

    def __init__(self, uint64_t now):
        self.native.type = LEADER_CONNECTION_CLOSED
        self.native.now_us = now


@cython.final
cdef class DiskStalled(Event):
    """The disk does not answer (``stalled``), has no space (``full``), or works again (neither).

    A node with a stalled disk neither leads nor campaigns. One with a full disk does not campaign. If it leads, it transfers
    leadership to a voter that has space; until there is one, it accepts only proposals that free something.
    """

    fields = ("stalled", "full")

    def __init__(self, stalled=None, *, full=False, uint64_t now):
        self.native.type = DISK_STALLED
        self.native.now_us = now
        self.native.mode = 2 if full else 1 if stalled is None or stalled else 0

    @property
    def stalled(self):
        return self.native.mode == 1

    @property
    def full(self):
        return self.native.mode == 2
