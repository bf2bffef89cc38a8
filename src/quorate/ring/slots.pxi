"""SlotMap: a fixed number of slots, each owned by a node. The slot of a key never changes.

slot_plan.py plans the moves, and the caller carries them out.
"""

cdef enum:
    NO_OWNER = 0xffff

assert _NODES_MAX <= NO_OWNER == _slot_plan.NO_OWNER, "no node has the number that marks a slot without an owner"


@cython.final
cdef class SlotMap(Placed):
    """A fixed number of slots, each owned by a node, for state that is expensive to move.

    A key always belongs to slot ⌊(hash >> 32) · slots / 2^32⌋, where hash is its XXH3-64 with the map's seed. No node owns
    more slots than its cap, ⌈slots · weight / total weight⌉. A change of members starts from the current map and moves only
    the slots that must move: those of removed nodes, and those above a node's cap. A map therefore depends on its history,
    so processes must share the map and not only the list of members. Planning is deterministic: equal maps and equal
    members give equal plans everywhere.

    ``nodes`` is an iterable of names or Members, or a mapping from name to weight. ``slots`` is from 1 to 1,048,576. A
    different ``seed`` (64 bits) places all keys differently. ``epoch`` counts changes, and equality ignores it. Raises the
    same errors as :class:`quorate.ring.Ring`.

    Sources: partitions of equal size as in G. DeCandia et al., "Dynamo", SOSP 2007, §6.2, strategy 3; the bound on what a node
    holds as in V. Mirrokni, M. Thorup, M. Zadimoghaddam, "Consistent Hashing with Bounded Loads", 2017.

    >>> slots = SlotMap(["a", "b", "c"])
    >>> slots["user:42"], slots.slot("user:42"), slots.counts()
    ('b', 10224, {'a': 5462, 'b': 5461, 'c': 5461})
    >>> plan = slots.plan(["a", "b", "c", "d"])
    >>> plan
    <Plan epoch 0 to 1: 4096 of 16384 slots move>
    >>> plan.moves[0]
    SlotMove(slot=4096, source='a', target='d')
    """

    cdef:
        uint16_t *_owners  # _slots of them, each the number of a node or NO_OWNER; owned
        uint64_t *_seeds  # one for each node; owned
        double *_inverse_weights  # one for each node; owned
        uint32_t _slots
        bint _has_equal_weights

    def __init__(self, nodes=(), *, slots=16384, seed=0, epoch=0):
        cdef uint32_t count = <uint32_t>checked_unsigned(slots, "slots", 1, _SLOTS_MAX)
        self.set_members(nodes, seed, epoch, True)
        self._slots = count
        self._assign(_slot_plan.plan_owners([NO_OWNER] * slots, [member.weight for member in self.members]))

    cdef int _assign(self, list owners) except -1:
        """Set the owner of each slot: the number of a node, or NO_OWNER."""
        cdef uint32_t i
        PyMem_RawFree(self._owners)
        PyMem_RawFree(self._seeds)
        PyMem_RawFree(self._inverse_weights)
        self._owners = <uint16_t *>PyMem_RawMalloc(self._slots * sizeof(uint16_t))
        self._seeds = <uint64_t *>PyMem_RawCalloc(self._count + 1, sizeof(uint64_t))
        self._inverse_weights = <double *>PyMem_RawCalloc(self._count + 1, sizeof(double))
        if self._owners == NULL or self._seeds == NULL or self._inverse_weights == NULL:
            raise MemoryError
        for i in range(self._slots):
            self._owners[i] = owners[i]
        self._has_equal_weights = True
        for i in range(self._count):
            self._seeds[i] = _hash64(self.names[i], self._seed)
            self._inverse_weights[i] = 1.0 / <double>self.members[i].weight
            self._has_equal_weights = self._has_equal_weights and self._inverse_weights[i] == self._inverse_weights[0]
        return 0

    def __dealloc__(self):
        PyMem_RawFree(self._owners)
        PyMem_RawFree(self._seeds)
        PyMem_RawFree(self._inverse_weights)

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return self._owners[placement_reduce(key_hash, self._slots)]

    cdef int preference_list(self, uint64_t key_hash, uint32_t wanted, uint32_t *out) except -1 nogil:
        """Write the owner of the slot, then the other nodes in a rendezvous order that does not depend on history."""
        cdef uint32_t slot = placement_reduce(key_hash, self._slots), i, found_count = 1
        cdef uint32_t candidates = wanted + 1 if wanted < self._count else self._count
        cdef size_t n = self._count
        cdef double *costs = <double *>PyMem_RawMalloc(n * (sizeof(double) + sizeof(uint64_t) + sizeof(uint32_t)))
        cdef uint64_t *draws = <uint64_t *>(costs + n)
        cdef uint32_t *order = <uint32_t *>(draws + n)
        if costs == NULL:
            raise MemoryError
        out[0] = self._owners[slot]
        placement_order(slot, self._seeds, NULL if self._has_equal_weights else self._inverse_weights, self._count,
                        candidates, costs, draws, order)
        for i in range(candidates):
            if found_count == wanted:
                break
            if order[i] != out[0]:
                out[found_count] = order[i]
                found_count += 1
        PyMem_RawFree(costs)
        return 0

    cdef dict options(self):
        return {"seed": self._seed, "slots": self._slots}

    cdef uint64_t parameter(self):
        return self._slots

    cdef bytes payload(self):
        cdef bytes owners = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(2 * self._slots))
        cdef uint32_t i
        for i in range(self._slots):
            store_le16(PyBytes_AS_STRING(owners) + 2 * i, self._owners[i])
        return owners

    @classmethod
    def from_bytes(cls, form):
        """Return the map from its bytes. Raises InvalidArgument if they are damaged, of another kind or newer."""
        cdef SlotMap slot_map = SlotMap.__new__(SlotMap)
        cdef uint32_t i
        cdef bytes payload
        cdef list owners
        fields = _form.decode("SlotMap", form)
        payload = fields.payload
        if not 1 <= fields.parameter <= _SLOTS_MAX:
            raise _form.invalid_form("SlotMap", f"slots must be from 1 to {_SLOTS_MAX}, not {fields.parameter}")
        if PyBytes_GET_SIZE(payload) != 2 * fields.parameter:
            raise _form.invalid_form("SlotMap", f"{len(payload)} bytes are not the owners of {fields.parameter} slots")
        slot_map.set_members(fields.members, fields.seed, fields.epoch, True)
        slot_map._slots = fields.parameter
        owners = [load_le16(PyBytes_AS_STRING(payload) + 2 * i) for i in range(slot_map._slots)]
        held = [0] * slot_map._count
        for owner in owners:
            if slot_map._count == 0 and owner == NO_OWNER:
                continue
            if not owner < slot_map._count:
                raise _form.invalid_form("SlotMap", f"a slot belongs to node {owner}, and there are {slot_map._count}")
            held[owner] += 1
        for (name, cap), count in zip(slot_map.caps().items(), held):
            if count > cap:
                raise _form.invalid_form("SlotMap", f"node {name!r:.60} owns {count} slots, above its cap of {cap}")
        slot_map._assign(owners)
        _form.check_canonical("SlotMap", form, slot_map)
        return slot_map

    # Planning

    cdef Placed with_members(self, list members):
        return self._successor(members)

    cdef SlotMap _successor(self, object nodes):
        cdef SlotMap after = SlotMap.__new__(SlotMap)
        cdef uint32_t i
        if self._epoch == UINT64_MAX:
            raise InvalidArgument(f"the epoch {self._epoch} is the last one; make a new SlotMap")
        after.set_members(nodes, self._seed, self._epoch + 1, True)
        after._slots = self._slots
        numbers = [after._positions.get(name, NO_OWNER) for name in self.names]
        owners = [NO_OWNER if self._owners[i] == NO_OWNER else numbers[self._owners[i]] for i in range(self._slots)]
        after._assign(_slot_plan.plan_owners(owners, [member.weight for member in after.members]))
        return after

    def plan(self, nodes):
        """Plan the change to other members: return a :class:`Plan` with the new map and the slots that move.

        ``nodes`` are all members of the new map, in any form that the constructor accepts. A node that stays keeps its
        slots up to its cap. No map that respects the caps needs fewer moves. The moved slots are distributed evenly, but a
        new node may stay below its share if the others are within their caps.
        """
        cdef SlotMap after = self._successor(nodes)
        cdef uint32_t slot
        cdef list moves = []
        for slot in range(self._slots):
            source = self.owner(slot)
            target = after.owner(slot)
            if source != target:
                moves.append(_slot_plan.SlotMove(slot, source, target))
        return Plan(self, after, tuple(moves))

    def with_owner(self, slot, name, /):
        """Return the map of the next epoch, in which a node owns this slot.

        If the node owns as many slots as it may, its last one goes to the former owner in exchange. Raises
        InvalidArgument for a slot or node that does not exist.

        >>> SlotMap(["a", "b"], slots=4).with_owner(0, "b").ranges()
        [(0, 1, 'b'), (1, 2, 'a'), (2, 3, 'b'), (3, 4, 'a')]
        """
        cdef uint32_t node = self.number_of(name), i
        cdef uint32_t index = <uint32_t>checked_unsigned(slot, "slot", 0, <Py_ssize_t>self._slots - 1)
        cdef SlotMap after = SlotMap.__new__(SlotMap)
        cdef list owners = [self._owners[i] for i in range(self._slots)]
        if owners[index] == node:
            return self
        if self._epoch == UINT64_MAX:
            raise InvalidArgument(f"the epoch {self._epoch} is the last one; make a new SlotMap")
        if owners.count(node) >= self.caps()[name]:
            i = max(i for i in range(self._slots) if self._owners[i] == node)
            owners[i] = owners[index]
        owners[index] = node
        after.set_members(self.members, self._seed, self._epoch + 1, True)
        after._slots = self._slots
        after._assign(owners)
        return after

    # Inspection

    @property
    def slots(self):
        """The number of slots."""
        return self._slots

    def slot(self, key, /):
        """Return the slot of a key. It depends only on the number of slots and the seed."""
        return placement_reduce(self.hash_of(key), self._slots)

    def owner(self, slot, /):
        """Return the owner of a slot, or None if there is no node."""
        cdef uint64_t number = checked_unsigned(slot, "slot", 0, <Py_ssize_t>self._slots - 1)
        return None if self._owners[number] == NO_OWNER else self.names[<Py_ssize_t>self._owners[number]]

    def slots_of(self, name, /):
        """Return the slots of a node in order. Raises InvalidArgument if there is no such node."""
        cdef uint32_t node = self.number_of(name), i
        return [i for i in range(self._slots) if self._owners[i] == node]

    def counts(self):
        """Return how many slots each node owns."""
        cdef list held = [0] * self._count
        cdef uint32_t i
        if self._count:
            for i in range(self._slots):
                held[self._owners[i]] += 1
        return dict(zip(self.names, held))

    def caps(self):
        """Return the most slots that each node may own: its share, rounded up."""
        return dict(zip(self.names, _slot_plan.caps(self._slots, [member.weight for member in self.members])))

    def ranges(self):
        """Return the slots as ranges of one owner: a list of (first slot, last slot + 1, name)."""
        cdef list runs = []
        cdef uint32_t start = 0, i
        for i in range(1, self._slots + 1):
            if i == self._slots or self._owners[i] != self._owners[start]:
                runs.append((start, i, self.owner(start)))
                start = i
        return runs


@_dataclass(frozen=True, slots=True, repr=False)
class Plan:
    """The change from one slot map to the next. ``moves`` is sorted by slot."""

    before: SlotMap
    after: SlotMap
    moves: tuple[_slot_plan.SlotMove, ...]

    def __repr__(self) -> str:
        epochs = f"epoch {self.before.epoch} to {self.after.epoch}"
        return f"<Plan {epochs}: {len(self.moves)} of {self.before.slots} slots move>"
