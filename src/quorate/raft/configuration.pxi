"""Cluster configurations (Raft §6, dissertation §4): membership, changes, and their byte form.

Pure functions over :class:`Configuration`, which depend on no log, term or progress. The endpoint of a member is its name and
address. The protocol never reads it: it only carries it, so that it changes together with the members and is in every snapshot.
"""


cdef enum:
    LAYOUT = 1
    LAYOUT_ENDPOINTS = 2  # the same, followed by endpoints
    HEADER = 12


cdef bint contains(const vector[uint64_t] *ids, uint64_t id) noexcept nogil:
    cdef size_t i
    # A cluster has few members, so a scan is faster than a binary search.
    for i in range(ids.size()):
        if ids[0][i] == id:
            return True
    return False


cdef bint is_voter(const Configuration *configuration, uint64_t id) noexcept nogil:
    return contains(&configuration.incoming, id) or contains(&configuration.outgoing, id)


cdef bint is_member(const Configuration *configuration, uint64_t id) noexcept nogil:
    return is_voter(configuration, id) or contains(&configuration.learners, id)


cdef uint64_t incarnation_of(const Configuration *configuration, uint64_t id) noexcept nogil:
    """Return the incarnation that ``id`` is bound to, or 0."""
    cdef size_t i
    for i in range(configuration.incarnations.size()):
        if configuration.incarnations[i].first == id:
            return configuration.incarnations[i].second
    return 0


cdef int insert_id(vector[uint64_t] *ids, uint64_t id) except -1 nogil:
    cdef size_t i = 0
    if contains(ids, id):
        return 0
    ids.push_back(id)
    i = ids.size() - 1
    while i > 0 and ids[0][i - 1] > id:
        ids[0][i] = ids[0][i - 1]
        i -= 1
    ids[0][i] = id
    return 0


cdef int remove_id(vector[uint64_t] *ids, uint64_t id) except -1 nogil:
    cdef size_t i, kept = 0
    for i in range(ids.size()):
        if ids[0][i] != id:
            ids[0][kept] = ids[0][i]
            kept += 1
    ids.resize(kept)
    return 0


cdef int bind_incarnation(Configuration *configuration, uint64_t id, uint64_t incarnation) except -1 nogil:
    """Bind ``id`` to ``incarnation``; 0 removes the binding.

    An incarnation identifies a data directory. A member that lost it may have forgotten a vote or acknowledged entries, so it
    counts as another member.
    """
    cdef size_t i, kept = 0
    cdef pair[uint64_t, uint64_t] bound
    for i in range(configuration.incarnations.size()):
        if configuration.incarnations[i].first != id:
            configuration.incarnations[kept] = configuration.incarnations[i]
            kept += 1
    configuration.incarnations.resize(kept)
    if incarnation == 0:
        return 0
    bound.first = id
    bound.second = incarnation
    configuration.incarnations.push_back(bound)
    i = kept
    while i > 0 and configuration.incarnations[i - 1].first > id:
        configuration.incarnations[i] = configuration.incarnations[i - 1]
        i -= 1
    configuration.incarnations[i] = bound
    return 0


cdef const string *endpoint_of(const Configuration *configuration, uint64_t id) noexcept nogil:
    """Return the endpoint of ``id``, or NULL if the configuration has none."""
    cdef size_t i
    for i in range(configuration.endpoints.size()):
        if configuration.endpoints[i].first == id:
            return &configuration.endpoints[i].second
    return NULL


cdef int set_endpoint(Configuration *configuration, uint64_t id, const string &endpoint) except -1 nogil:
    """Set the endpoint of ``id``; an empty one removes it."""
    cdef pair[uint64_t, string] member_endpoint
    cdef size_t i, kept = 0
    for i in range(configuration.endpoints.size()):
        if configuration.endpoints[i].first != id:
            if kept != i:
                configuration.endpoints[kept] = configuration.endpoints[i]
            kept += 1
    configuration.endpoints.resize(kept)
    if endpoint.empty():
        return 0
    member_endpoint.first = id
    member_endpoint.second = endpoint
    configuration.endpoints.push_back(member_endpoint)
    i = kept
    while i > 0 and configuration.endpoints[i - 1].first > id:
        configuration.endpoints[i] = configuration.endpoints[i - 1]
        i -= 1
    configuration.endpoints[i] = member_endpoint
    return 0


cdef bint strictly_sorted(const vector[uint64_t] *ids) noexcept nogil:
    cdef size_t i
    for i in range(ids.size()):
        if ids[0][i] == 0 or (i > 0 and ids[0][i - 1] >= ids[0][i]):
            return False
    return True


cdef bint configuration_valid(const Configuration *configuration) noexcept nogil:
    cdef uint64_t id
    cdef size_t i
    if configuration.incoming.size() + configuration.outgoing.size() + configuration.learners.size() > MEMBERS_MAX:
        return False
    if configuration.learners_next.size() > MEMBERS_MAX or configuration.incarnations.size() > MEMBERS_MAX:
        return False
    if not (strictly_sorted(&configuration.incoming) and strictly_sorted(&configuration.outgoing)
            and strictly_sorted(&configuration.learners) and strictly_sorted(&configuration.learners_next)):
        return False
    if configuration.incoming.empty() and not (configuration.outgoing.empty() and configuration.learners.empty()):
        return False  # without voters nothing can be decided
    if configuration.outgoing.empty() and (configuration.auto_leave or not configuration.learners_next.empty()):
        return False
    for i in range(configuration.learners.size()):
        if is_voter(configuration, configuration.learners[i]):
            return False
    for i in range(configuration.learners_next.size()):
        id = configuration.learners_next[i]
        if not contains(&configuration.outgoing, id) or contains(&configuration.incoming, id):
            return False
    for i in range(configuration.incarnations.size()):
        if not is_member(configuration, configuration.incarnations[i].first) or configuration.incarnations[i].second == 0:
            return False
        if i > 0 and configuration.incarnations[i - 1].first >= configuration.incarnations[i].first:
            return False
    for i in range(configuration.endpoints.size()):
        if configuration.endpoints[i].second.empty() or configuration.endpoints[i].second.size() > MEMBER_PLACE_MAX:
            return False
        id = configuration.endpoints[i].first
        if not is_member(configuration, id) or (i > 0 and configuration.endpoints[i - 1].first >= id):
            return False
    return True


cdef int leave_joint(Configuration *configuration) except -1 nogil:
    """Enter the new configuration: the majority of the old voters is no longer needed (Raft §6, Figure 11)."""
    cdef size_t i
    for i in range(configuration.learners_next.size()):
        insert_id(&configuration.learners, configuration.learners_next[i])
    configuration.learners_next.clear()
    configuration.outgoing.clear()
    configuration.auto_leave = False
    return 0


cdef int drop_nonmembers(Configuration *configuration) except -1 nogil:
    """Remove incarnations and endpoints of ids that are no longer members, so that the ids can be used again."""
    cdef size_t i, kept = 0
    for i in range(configuration.incarnations.size()):
        if is_member(configuration, configuration.incarnations[i].first):
            configuration.incarnations[kept] = configuration.incarnations[i]
            kept += 1
    configuration.incarnations.resize(kept)
    kept = 0
    for i in range(configuration.endpoints.size()):
        if is_member(configuration, configuration.endpoints[i].first):
            if kept != i:
                configuration.endpoints[kept] = configuration.endpoints[i]
            kept += 1
    configuration.endpoints.resize(kept)
    return 0


cdef int configuration_change(
    const Configuration *current, const vector[Change] *changes, int mode, Configuration *result
) except -1 nogil:
    """Apply ``changes`` to ``current`` and store the ``result``. Return 0 if the changes are not valid, else 1.

    If one voter is added or removed, every old majority overlaps every new one (dissertation §4.1): two of {1, 2, 3} and three
    of {1, 2, 3, 4} share a node. For a larger change that is not so. From {1, 2, 3} to {3, 4, 5}, nodes 1 and 2 could elect one
    leader, and 4 and 5 another in the same term. Such a change first needs the majorities of both (§4.3).
    """
    cdef size_t i, voters_changed = 0
    cdef const Change *change
    cdef bint was_voter
    result[0] = current[0]
    if mode == JOINT_LEAVE:
        if current.outgoing.empty() or not changes.empty():
            return 0
        leave_joint(result)
        drop_nonmembers(result)
        return configuration_valid(result)
    if not current.outgoing.empty() or changes.empty():
        return 0
    for i in range(changes.size()):
        change = &changes[0][i]
        if change.id == 0:
            return 0
        was_voter = contains(&current.incoming, change.id)
        if change.type == ADD_VOTER:
            remove_id(&result.learners, change.id)
            remove_id(&result.learners_next, change.id)
            insert_id(&result.incoming, change.id)
        elif change.type == ADD_LEARNER:
            remove_id(&result.incoming, change.id)
            # It still votes in the old half of a joint configuration, and becomes a learner when that ends.
            insert_id(&result.learners_next if was_voter else &result.learners, change.id)
        elif change.type == REMOVE_MEMBER:
            if not is_member(result, change.id):
                return 0
            remove_id(&result.incoming, change.id)
            remove_id(&result.learners, change.id)
            remove_id(&result.learners_next, change.id)
        elif change.type == MOVE_MEMBER:
            if not is_member(result, change.id) or change.endpoint.empty():
                return 0
        else:
            return 0
        if change.type != REMOVE_MEMBER and not change.endpoint.empty():
            set_endpoint(result, change.id, change.endpoint)
        if change.type != REMOVE_MEMBER and change.incarnation:
            if incarnation_of(current, change.id) not in (0, change.incarnation):
                # This is another member with the same id: entries that the leader counts for the old one are not on its disk.
                # The old member must be removed first.
                return 0
            bind_incarnation(result, change.id, change.incarnation)
    if result.incoming.empty():
        return 0
    for i in range(current.incoming.size()):
        voters_changed += not contains(&result.incoming, current.incoming[i])
    for i in range(result.incoming.size()):
        voters_changed += not contains(&current.incoming, result.incoming[i])
    if voters_changed <= 1 and mode == JOINT_AUTO:
        leave_joint(result)  # only moves learners_next to learners
    else:
        result.outgoing = current.incoming
        result.auto_leave = mode == JOINT_AUTO
    drop_nonmembers(result)
    return configuration_valid(result)


# Byte form: layout, flags, five counts of 16 bits, then ids of 64 bits, all little-endian. Layout 2 continues with endpoints:
# their count in 16 bits, and for each one the id in 64 bits, the length in 16 bits, and the bytes.

cdef size_t configuration_size(const Configuration *configuration) noexcept nogil:
    cdef size_t i, size = HEADER + 8 * (
        configuration.incoming.size() + configuration.outgoing.size() + configuration.learners.size()
        + configuration.learners_next.size() + 2 * configuration.incarnations.size()
    )
    if not configuration.endpoints.empty():
        size += 2
        for i in range(configuration.endpoints.size()):
            size += 10 + configuration.endpoints[i].second.size()
    return size


cdef uint8_t *write_ids(const vector[uint64_t] *ids, uint8_t *at) noexcept nogil:
    cdef size_t i
    for i in range(ids.size()):
        store_le64(at, ids[0][i])
        at += 8
    return at


cdef void configuration_write(const Configuration *configuration, uint8_t *at) noexcept nogil:
    cdef size_t i
    at[0] = LAYOUT if configuration.endpoints.empty() else LAYOUT_ENDPOINTS
    at[1] = 1 if configuration.auto_leave else 0
    store_le16(at + 2, <uint16_t>configuration.incoming.size())
    store_le16(at + 4, <uint16_t>configuration.outgoing.size())
    store_le16(at + 6, <uint16_t>configuration.learners.size())
    store_le16(at + 8, <uint16_t>configuration.learners_next.size())
    store_le16(at + 10, <uint16_t>configuration.incarnations.size())
    at = write_ids(&configuration.incoming, at + HEADER)
    at = write_ids(&configuration.outgoing, at)
    at = write_ids(&configuration.learners, at)
    at = write_ids(&configuration.learners_next, at)
    for i in range(configuration.incarnations.size()):
        store_le64(at, configuration.incarnations[i].first)
        store_le64(at + 8, configuration.incarnations[i].second)
        at += 16
    if configuration.endpoints.empty():
        return
    store_le16(at, <uint16_t>configuration.endpoints.size())
    at += 2
    for i in range(configuration.endpoints.size()):
        store_le64(at, configuration.endpoints[i].first)
        store_le16(at + 8, <uint16_t>configuration.endpoints[i].second.size())
        memcpy(at + 10, configuration.endpoints[i].second.data(), configuration.endpoints[i].second.size())
        at += 10 + configuration.endpoints[i].second.size()


cdef int configuration_encode(const Configuration *configuration, EntryRef *result) except -1 nogil:
    """Store the byte form in a new buffer that ``result`` owns. The caller sets term and kind."""
    cdef entry encoded
    encoded.term = 0
    encoded.kind = 0
    encoded.offset = 0
    encoded.length = <unsigned int>configuration_size(configuration)
    encoded.data = buffer_new(encoded.length)
    if encoded.data == NULL:
        with gil:
            raise MemoryError("out of memory for a configuration entry")
    configuration_write(configuration, <uint8_t *>encoded.data.bytes)
    result[0] = EntryRef(encoded)
    buffer_release_one(encoded)
    return 0


cdef extern from *:
    """
    static inline void buffer_release_one(entry it) { buffer_release(it.data); }
    """
    void buffer_release_one(entry configuration) noexcept nogil


cdef const uint8_t *read_ids(const uint8_t *at, size_t count, vector[uint64_t] *ids) except? NULL nogil:
    cdef size_t i
    ids.resize(count)
    for i in range(count):
        ids[0][i] = load_le64(at)
        at += 8
    return at


cdef Py_ssize_t read_endpoints(const uint8_t *at, size_t length, Configuration *result) except -2 nogil:
    """Read the endpoints at ``at``. Return their length, or -1 if the bytes are not valid."""
    cdef size_t i, count, size, used = 2
    cdef pair[uint64_t, string] member_endpoint
    if length < 2:
        return -1
    count = load_le16(at)
    if count == 0 or count > MEMBERS_MAX:
        return -1
    for i in range(count):
        if length - used < 10:
            return -1
        member_endpoint.first = load_le64(at + used)
        size = load_le16(at + used + 8)
        used += 10
        if size > length - used:
            return -1
        member_endpoint.second.assign(<const char *>at + used, size)
        result.endpoints.push_back(member_endpoint)
        used += size
    return <Py_ssize_t>used


cdef Py_ssize_t configuration_decode(const uint8_t *at, size_t length, Configuration *result) except -2 nogil:
    """Read the byte form of a configuration. Return its length, or -1 if the bytes are not valid."""
    cdef size_t counts[5]
    cdef size_t i, total = 0
    cdef Py_ssize_t endpoint_bytes = 0
    cdef uint8_t form
    cdef pair[uint64_t, uint64_t] bound
    if length < HEADER or at[0] not in (LAYOUT, LAYOUT_ENDPOINTS) or at[1] > 1:
        return -1
    form = at[0]
    for i in range(5):
        counts[i] = load_le16(at + 2 + 2 * i)
        if counts[i] > MEMBERS_MAX:
            return -1
        total += counts[i] * (16 if i == 4 else 8)
    if length < HEADER + total:
        return -1
    result.auto_leave = at[1] == 1
    at = read_ids(at + HEADER, counts[0], &result.incoming)
    at = read_ids(at, counts[1], &result.outgoing)
    at = read_ids(at, counts[2], &result.learners)
    at = read_ids(at, counts[3], &result.learners_next)
    result.incarnations.clear()
    for i in range(counts[4]):
        bound.first = load_le64(at)
        bound.second = load_le64(at + 8)
        result.incarnations.push_back(bound)
        at += 16
    result.endpoints.clear()
    if form == LAYOUT_ENDPOINTS:
        endpoint_bytes = read_endpoints(at, length - HEADER - total, result)
        if endpoint_bytes < 0:
            return -1
    if not configuration_valid(result):
        return -1
    return <Py_ssize_t>(HEADER + total) + endpoint_bytes


cdef tuple tuple_of(const vector[uint64_t] *ids):
    cdef size_t i
    return tuple([ids[0][i] for i in range(ids.size())])


cdef object configuration_object(uint64_t index, const Configuration *configuration):
    """Return the named tuple for Python."""
    cdef size_t i
    incarnations = tuple([(configuration.incarnations[i].first, configuration.incarnations[i].second)
                          for i in range(configuration.incarnations.size())])
    places = tuple([(configuration.endpoints[i].first, configuration.endpoints[i].second)
                    for i in range(configuration.endpoints.size())])
    return types.Configuration(
        index, tuple_of(&configuration.incoming), tuple_of(&configuration.outgoing), tuple_of(&configuration.learners),
        tuple_of(&configuration.learners_next), configuration.auto_leave, incarnations, places,
    )


cdef int fill_ids(object source, vector[uint64_t] *ids) except -1:
    ids.clear()
    for id in sorted(set(source)):
        ids.push_back(id)
    return 0


cdef int configuration_from_object(object source, Configuration *result) except -1:
    """Fill ``result`` from a named tuple. Raises InvalidArgument if it is not a valid configuration."""
    fill_ids(source.incoming, &result.incoming)
    fill_ids(source.outgoing, &result.outgoing)
    fill_ids(source.learners, &result.learners)
    fill_ids(source.learners_next, &result.learners_next)
    result.auto_leave = bool(source.auto_leave)
    result.incarnations.clear()
    for member, incarnation in source.incarnations:
        bind_incarnation(result, member, incarnation)
    result.endpoints.clear()
    for member, place in source.places:
        set_endpoint(result, member, place)
    if not configuration_valid(result):
        raise InvalidArgument(f"invalid configuration {source!r}: it needs at least one voter, at most {MEMBERS_MAX} members, "
                              "ids from 1 on, and no member that is both voter and learner")
    return 0


def encode_configuration(source):
    """Return the byte form of a :class:`~quorate.raft.Configuration`, as in a log entry. It does not contain ``index``."""
    cdef Configuration configuration
    configuration_from_object(source, &configuration)
    cdef vector[uint8_t] data
    data.resize(configuration_size(&configuration))
    configuration_write(&configuration, data.data())
    return PyBytes_FromStringAndSize(<const char *>data.data(), data.size())


def decode_configuration(data, index=0):
    """Return the :class:`~quorate.raft.Configuration` in ``data``. Raises InvalidArgument if the bytes are not valid."""
    cdef Configuration configuration
    cdef bytes raw = bytes(data)
    if configuration_decode(<const uint8_t *><const char *>raw, len(raw), &configuration) != len(raw):
        raise InvalidArgument(f"invalid configuration of {len(raw)} bytes: they are damaged, or of a newer version")
    return configuration_object(index, &configuration)


def change_configuration(current, changes, joint="auto"):
    """Return ``current`` with ``changes`` applied (see ``ProposeChange``). Raises InvalidArgument if they are not valid."""
    cdef Configuration before, after
    cdef vector[Change] native
    cdef Change change
    configuration_from_object(current, &before)
    for member_change in changes:
        change.type = CHANGE_TYPE[type(member_change).__name__]
        change.id = member_change.id
        change.incarnation = getattr(member_change, "incarnation", 0)
        change.endpoint = getattr(member_change, "place", b"")
        native.push_back(change)
    if not configuration_change(&before, &native, JOINT_MODE[joint], &after):
        raise InvalidArgument(f"invalid changes {list(changes)} with joint={joint!r} for {current}: remove only members, keep a "
                              "voter, and remove a member before it is added with another incarnation")
    return configuration_object(current.index, &after)


CHANGE_TYPE = {"AddVoter": ADD_VOTER, "AddLearner": ADD_LEARNER, "RemoveMember": REMOVE_MEMBER,
               "MoveMember": MOVE_MEMBER}
JOINT_MODE = {"auto": JOINT_AUTO, "explicit": 1, "leave": JOINT_LEAVE}
