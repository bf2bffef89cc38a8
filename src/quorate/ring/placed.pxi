"""The base class of the placements other than the ring: members, keys, limits, equality and the byte form.

Each lookup makes a virtual call of about 3 ns, so that the rules of :class:`quorate.ring.Placement` are implemented once.
The ring has its own implementation, because its lookups are the hottest path.
"""

cdef Member member_of(object node):
    if isinstance(node, Member):
        return node
    if isinstance(node, str):
        return Member(node)
    raise TypeError(f"a node must be a str or a Member, not {type(node).__name__}")


cdef list checked_members(object nodes):
    """Validate the nodes, and return them as Members in the given order. A set is sorted, so that all processes agree."""
    if isinstance(nodes, (str, bytes, bytearray, memoryview)):
        raise TypeError(f"nodes must be an iterable of names or Members, not one {type(nodes).__name__}")
    if isinstance(nodes, Mapping):
        return [Member(name, weight) for name, weight in nodes.items()]
    members = [member_of(node) for node in nodes]
    return sorted(members) if isinstance(nodes, (set, frozenset)) else members


def restored(kind, form):
    """Return a placement from its bytes. Pickles refer to this function by name."""
    return kind.from_bytes(form)


cdef class Placed:
    """Base class of the placements. :class:`quorate.ring.Placement` describes their common behavior."""

    def __cinit__(self, *args, **kwargs):
        self.names = ()
        self.members = ()
        self._positions = {}

    cdef int set_members(self, object nodes, object seed, object epoch, bint by_name) except -1:
        """Set the members: sorted by name, or in the given order for algorithms that depend on it."""
        cdef list members = checked_members(nodes)
        cdef dict positions = {}
        if self._has_members:
            raise TypeError(f"a {type(self).__name__} is immutable; make a new one")
        if len(members) > _NODES_MAX:
            raise LimitExceeded(f"a {type(self).__name__} has at most {_NODES_MAX} nodes, not {len(members)}")
        if by_name:
            members.sort()
        for member in members:
            if member.name in positions:
                raise InvalidArgument(f"node {member.name!r:.60} is named twice; names must be distinct")
            positions[member.name] = len(positions)
            self._has_zones = self._has_zones or member.zone is not None
        self._seed = checked_unsigned(seed, "seed", 0, UINT64_MAX)
        self._epoch = checked_unsigned(epoch, "epoch", 0, UINT64_MAX)
        self.members = tuple(members)
        self.names = tuple(positions)
        self._positions = positions
        self._count = <uint32_t>len(members)
        self._has_members = True
        return 0

    # Hooks for the algorithms

    cdef uint64_t hash_of(self, object key) except? 0xffffffffffffffff:
        return hash_key(key, self._seed)

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return 0

    cdef int preference_list(self, uint64_t key_hash, uint32_t wanted, uint32_t *out) except -1 nogil:
        """Write the first `wanted` distinct nodes for a key to `out`, by looking it up again with one seed after another.

        Each choice is then as balanced and as stable as the first. Taking the next entries of a Maglev table would not be,
        because a node has the same successor there too often.
        """
        cdef uint32_t found_count = 0, owner
        cdef uint64_t draw = 0
        cdef uint64_t draws_max = 64 + 8 * <uint64_t>self._count
        cdef uint8_t *seen = <uint8_t *>PyMem_RawCalloc(self._count, 1)
        if seen == NULL:
            raise MemoryError
        while found_count < wanted and draw < draws_max:
            owner = self.owner_of(key_hash if draw == 0 else placement_draw(key_hash, draw))
            draw += 1
            if not seen[owner]:
                seen[owner] = True
                out[found_count] = owner
                found_count += 1
        # If nearly all nodes are wanted, the draws may have missed some. Append those in the order of their numbers.
        for owner in range(self._count):
            if found_count == wanted:
                break
            if not seen[owner]:
                out[found_count] = owner
                found_count += 1
        PyMem_RawFree(seen)
        return 0

    cdef dict options(self):
        return {"seed": self._seed}

    cdef uint64_t parameter(self):
        return 0

    cdef bytes payload(self):
        return b""

    cdef Placed with_members(self, list members):
        if self._epoch == UINT64_MAX:
            raise InvalidArgument(f"the epoch {self._epoch} is the last one; make a new {type(self).__name__}")
        return type(self)(members, epoch=self._epoch + 1, **self.options())

    cdef uint32_t number_of(self, object name) except? 0xffffffff:
        """Return the number of a node. Raises InvalidArgument if there is no such node."""
        if not isinstance(name, str):
            raise TypeError(f"a node name must be a str, not {type(name).__name__}")
        number = self._positions.get(name)
        if number is None:
            raise InvalidArgument(f"there is no node {name!r:.60} in this {type(self).__name__}")
        return number

    # Lookups

    def __getitem__(self, key):
        """Return the owner of a key."""
        cdef uint64_t key_hash = self.hash_of(key)
        if self._count == 0:
            raise EmptyRing()
        return self.names[<Py_ssize_t>self.owner_of(key_hash)]

    def node(self, key, /):
        """Return the owner of a key, like ``self[key]``.

        Raises TypeError for a key that is neither a str nor bytes-like, and EmptyRing (a LookupError) if there is no node.
        """
        cdef uint64_t key_hash = self.hash_of(key)
        if self._count == 0:
            raise EmptyRing()
        return self.names[<Py_ssize_t>self.owner_of(key_hash)]

    def nodes(self, key, n, *, bint zones=False):
        """Return the first ``n`` distinct nodes for a key, in order of preference. The first is the owner.

        With ``zones``, the list has one node of each zone first, then a second node of each zone, and so on. All nodes
        without a zone count as one zone. This option sorts all nodes, whatever ``n`` is.

        Raises InvalidArgument unless ``n`` is from 1 to the number of nodes, and EmptyRing if there is no node.
        """
        cdef uint64_t key_hash = self.hash_of(key)
        if not isinstance(n, int):
            raise TypeError(f"n must be an int, not {type(n).__name__}")
        if self._count == 0:
            raise EmptyRing()
        if not 1 <= n <= self._count:
            raise InvalidArgument(f"n must be from 1 to {self._count}, the number of nodes, not {n!r:.60}")
        if n is True:
            refuse_boolean("n", n)
        cdef uint32_t wanted = n, i
        if zones and self._has_zones:
            wanted = self._count
        cdef uint32_t *out = <uint32_t *>PyMem_RawMalloc(wanted * sizeof(uint32_t))
        if out == NULL:
            raise MemoryError
        try:
            self.preference_list(key_hash, wanted, out)
            if zones and self._has_zones:
                return self.spread(tuple([self.members[<Py_ssize_t>out[i]] for i in range(wanted)]), n)
            return tuple([self.names[<Py_ssize_t>out[i]] for i in range(wanted)])
        finally:
            PyMem_RawFree(out)

    cdef tuple spread(self, tuple order, Py_ssize_t wanted):
        """Reorder a preference list so that it alternates between zones, and return its first names."""
        cdef dict zone_counts = {}  # the number of members of each zone so far
        cdef list ranked = []
        cdef Member member
        for member in order:
            rank = zone_counts.get(member.zone, 0)
            zone_counts[member.zone] = rank + 1
            ranked.append((rank, len(ranked), member.name))
        ranked.sort()
        return tuple([name for _, _, name in ranked[:wanted]])

    def node_many(self, keys):
        """Return the owners of many keys as a list of names. Raises the errors of :meth:`node`."""
        cdef list owners = []
        cdef uint64_t key_hash
        if isinstance(keys, (str, bytes, bytearray, memoryview)):
            raise TypeError(f"keys must be an iterable of keys, not one {type(keys).__name__}")
        for key in keys:
            key_hash = self.hash_of(key)
            if self._count == 0:
                raise EmptyRing()
            owners.append(self.names[<Py_ssize_t>self.owner_of(key_hash)])
        return owners

    def hash(self, key, /):
        """Return the hash that decides the owner of a key."""
        return self.hash_of(key)

    def __len__(self):
        return self._count

    def __iter__(self):
        return iter(self.names)

    def __contains__(self, name):
        return isinstance(name, str) and name in self._positions

    @property
    def seed(self):
        """The 64-bit seed of all hashes."""
        return self._seed

    @property
    def epoch(self):
        """The number of changes that led to this placement. Equality ignores it."""
        return self._epoch

    # Changes

    def add(self, node, *, weight=None, zone=None):
        """Return a new placement with one more node: a name (with ``weight`` and ``zone``), or a Member.

        Raises InvalidArgument if the name is taken, and the errors of the constructor.
        """
        cdef Member member
        if isinstance(node, Member):
            if weight is not None or zone is not None:
                raise TypeError("a Member has its weight and zone; pass them only with a name")
            member = node
        else:
            member = Member(node, 1.0 if weight is None else weight, zone)
        if member.name in self._positions:
            raise InvalidArgument(f"there is a node {member.name!r:.60} already; names must be distinct")
        return self.with_members([*self.members, member])

    def remove(self, name, /):
        """Return a new placement without this node. Raises InvalidArgument if there is no such node."""
        cdef uint32_t number = self.number_of(name)
        return self.with_members([*self.members[:number], *self.members[number + 1:]])

    def with_weight(self, name, weight):
        """Return a new placement in which this node has another weight. Raises InvalidArgument if there is no such node."""
        cdef uint32_t number = self.number_of(name)
        cdef Member member = self.members[number]
        changed = stored_member(member.name, weight, member.zone)
        return self.with_members([*self.members[:number], changed, *self.members[number + 1:]])

    # Byte form and equality

    cdef bytes form(self, uint64_t epoch):
        return _form.encode(type(self).__name__, self._seed, epoch, self.parameter(), self.members, self.payload())

    @classmethod
    def from_bytes(cls, form):
        """Return the placement from its bytes. Raises InvalidArgument if they are damaged, of another kind or newer."""
        fields = _form.decode(cls.__name__, form)
        placement = cls(fields.members, seed=fields.seed, epoch=fields.epoch)
        _form.check_canonical(cls.__name__, form, placement)
        return placement

    def to_bytes(self):
        """Return the placement as bytes, with version and checksum. Equal placements of one epoch have equal bytes."""
        return self.form(self._epoch)

    @property
    def fingerprint(self):
        """A 64-bit number that is equal for equal placements. It ignores the epoch."""
        return _form.fingerprint(self.form(0))

    def __eq__(self, other):
        if type(self) is not type(other):
            return NotImplemented
        return self is other or self.form(0) == (<Placed>other).form(0)

    def __hash__(self):
        return hash((type(self).__name__, self._seed, self.members))

    def __reduce__(self):
        return restored, (type(self), self.to_bytes())

    def __repr__(self):
        cdef list labels = [repr(name) for name in self.names[:3]]
        if self._count > 3:
            labels.append(f"… {self._count} in all")
        options = "".join(f", {name}={value!r}" for name, value in self.options().items() if value)
        return f"<{type(self).__name__} {', '.join(labels) or 'empty'}{options}, epoch={self._epoch}>"
