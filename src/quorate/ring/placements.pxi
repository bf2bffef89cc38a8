"""Placement without a ring: Jump, JumpBack, Rendezvous and Maglev, immutable values like :class:`quorate.ring.Ring`.

The arithmetic is in csrc/placement.c. It is compiled without fused multiply-add, so that every machine gets the same
results.
"""

_MAGLEV_DEFAULT_SIZE = 65537  # Maglev §5.3 uses this size; it is the default up to 655 nodes


def jump_bucket(hash, buckets):
    """Return the bucket of a 64-bit hash, from 0 to ``buckets`` - 1, by jump consistent hash. See :class:`Jump`.

    Raises InvalidArgument for numbers out of range. ``buckets`` is from 1 to 2,147,483,647.

    >>> jump_bucket(256, 1024)
    520
    """
    return placement_jump(checked_unsigned(hash, "hash", 0, 0xffffffffffffffff),
                       <uint32_t>checked_unsigned(buckets, "buckets", 1, 0x7fffffff))


def jumpback_bucket(hash, buckets):
    """Return the bucket of a 64-bit hash, from 0 to ``buckets`` - 1, by JumpBackHash. See :class:`JumpBack`.

    The arguments have the same ranges as those of :func:`jump_bucket`.

    >>> jumpback_bucket(256, 1024) < 1024
    True
    """
    return placement_jumpback(checked_unsigned(hash, "hash", 0, 0xffffffffffffffff),
                           <uint32_t>checked_unsigned(buckets, "buckets", 1, 0x7fffffff))


cdef class _Numbered(Placed):
    """Base class of Jump and JumpBack, whose nodes are numbered buckets."""

    def __init__(self, nodes=(), *, seed=0, epoch=0):
        if isinstance(nodes, (set, frozenset)):  # sorting it would move most keys when a node is added in the middle
            raise TypeError(
                f"{type(self).__name__} numbers its nodes, but the order of a set differs between processes; pass a list"
            )
        self.set_members(nodes, seed, epoch, False)
        for member in self.members:
            if member.weight != 1.0:
                raise InvalidArgument(
                    f"{type(self).__name__} does not support weights, and {member.name!r:.60} has {member.weight:g}; "
                    "use Ring, Rendezvous, Maglev or SlotMap"
                )

    def remove(self, name, /):
        """Return a new placement without the last node. Raises InvalidArgument for any other node, because nearly all
        keys would move."""
        cdef uint32_t number = self.number_of(name)
        if number != self._count - 1:
            raise InvalidArgument(
                f"{type(self).__name__} can remove its last node only, which is {self.names[self._count - 1]!r:.60}, and not "
                f"{name!r:.60}; use Ring, Rendezvous or Maglev where any node may leave"
            )
        return self.with_members(list(self.members[:number]))


@cython.final
cdef class Jump(_Numbered):
    """Jump consistent hash: even shares without a table, in O(log n). Only the last node can leave; there are no weights.

    ``nodes`` is an iterable of names or Members, and their order matters. A different ``seed`` (64 bits) places all keys
    differently. Raises TypeError for a set and for nodes of other types, and :class:`quorate.errors.InvalidArgument` for
    duplicate or empty names, weights other than 1 and numbers out of range.

    Source: J. Lamping, E. Veach, "A Fast, Minimal Memory, Consistent Hash Algorithm", 2014, Figure 1.

    >>> shards = Jump(["shard-0", "shard-1", "shard-2"])
    >>> shards["user:42"]
    'shard-1'
    >>> shards.add("shard-3").remove("shard-3") == shards
    True
    """

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return placement_jump(key_hash, self._count)


@cython.final
cdef class JumpBack(_Numbered):
    """JumpBackHash: like :class:`Jump`, in O(1) expected time.

    Source: O. Ertl, "JumpBackHash: Say Goodbye to the Modulo Operation to Distribute Keys Uniformly to Buckets", 2024;
    the generator is SplitMix64, started at the key's hash.

    >>> shards = JumpBack([f"shard-{number}" for number in range(1000)])
    >>> shards["user:42"] == JumpBack(list(shards))[b"user:42"]
    True
    """

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return placement_jumpback(key_hash, self._count)


@cython.final
cdef class Rendezvous(Placed):
    """Rendezvous (highest random weight) hashing: exact weights and minimal movement, with O(n) lookups.

    Each node draws a number for a key: the XXH3-64 of the key's hash, seeded with the XXH3-64 of the node's name. The node
    with the smallest -ln(draw) / weight owns the key. So a key moves only to a node that was added or gained weight, or
    from a node that was removed or lost weight.

    ``nodes`` is an iterable of names or Members, or a mapping from name to weight. Their order does not matter. Raises the
    same errors as :class:`quorate.ring.Ring`.

    Sources: D. Thaler, C. Ravishankar, "Using name-based mappings to increase hit rates", IEEE/ACM ToN 6(1), 1998; the
    weights by the logarithmic method of C. Schindelhauer, G. Schomaker, "Weighted Distributed Hash Tables", SPAA 2005.

    >>> places = Rendezvous({"small": 1, "large": 3})
    >>> places.nodes("user:42", 2)
    ('small', 'large')
    """

    cdef:
        uint64_t *_seeds  # one for each node; owned
        double *_inverse_weights  # one for each node; owned
        bint _has_equal_weights

    def __init__(self, nodes=(), *, seed=0, epoch=0):
        cdef uint32_t i
        self.set_members(nodes, seed, epoch, True)
        PyMem_RawFree(self._seeds)
        PyMem_RawFree(self._inverse_weights)
        self._seeds = <uint64_t *>PyMem_RawCalloc(self._count + 1, sizeof(uint64_t))
        self._inverse_weights = <double *>PyMem_RawCalloc(self._count + 1, sizeof(double))
        if self._seeds == NULL or self._inverse_weights == NULL:
            raise MemoryError
        self._has_equal_weights = True
        for i in range(self._count):
            self._seeds[i] = _hash64(self.names[i], self._seed)
            self._inverse_weights[i] = 1.0 / <double>self.members[i].weight
            self._has_equal_weights = self._has_equal_weights and self._inverse_weights[i] == self._inverse_weights[0]

    def __dealloc__(self):
        PyMem_RawFree(self._seeds)
        PyMem_RawFree(self._inverse_weights)

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        if self._has_equal_weights:
            return placement_rendezvous(key_hash, self._seeds, self._count)
        return placement_rendezvous_weighted(key_hash, self._seeds, self._inverse_weights, self._count)

    cdef int preference_list(self, uint64_t key_hash, uint32_t wanted, uint32_t *out) except -1 nogil:
        cdef size_t n = self._count
        cdef uint32_t i
        cdef double *costs = <double *>PyMem_RawMalloc(n * (sizeof(double) + sizeof(uint64_t) + sizeof(uint32_t)))
        cdef uint64_t *draws = <uint64_t *>(costs + n)
        cdef uint32_t *order = <uint32_t *>(draws + n)
        if costs == NULL:
            raise MemoryError
        placement_order(key_hash, self._seeds, NULL if self._has_equal_weights else self._inverse_weights, self._count,
                        wanted, costs, draws, order)
        for i in range(wanted):
            out[i] = order[i]
        PyMem_RawFree(costs)
        return 0


@cython.final
cdef class Maglev(Placed):
    """Maglev hashing: a table lookup with weights, nearly even shares and nearly minimal movement.

    ``table_size`` is a prime from the number of nodes up to 16,777,216. With 100 entries per node, the shares are accurate
    to one percent. The default is 65,537, or the next prime above 100 entries per node if that is larger. ``add`` and
    ``remove`` keep the size, because changing it moves nearly all keys. The nodes fill the table in turns, in the order of
    their names and in proportion to their weights. The other arguments are those of :class:`Rendezvous`.

    Source: D. Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load Balancer", NSDI 2016, §3.4.

    >>> backends = Maglev(["b1", "b2", "b3"])
    >>> backends["connection 7"]
    'b1'
    >>> backends.table_size
    65537
    """

    cdef:
        uint16_t *_table  # _size entries, each the number of a node; owned; NULL without nodes
        uint32_t _size

    def __init__(self, nodes=(), *, table_size=None, seed=0, epoch=0):
        self.set_members(nodes, seed, epoch, True)
        try:
            if table_size is None:
                table_size = max(_MAGLEV_DEFAULT_SIZE, 100 * self._count)
                while not placement_is_prime(table_size):
                    table_size += 1
            self._size = <uint32_t>checked_unsigned(table_size, "table_size", max(3, self._count), _POINTS_MAX)
            if not placement_is_prime(self._size):
                raise InvalidArgument(f"table_size must be a prime, and {self._size} is not; try 65537 or 655373")
            if self._count:
                self._fill()
        except BaseException:
            self._count = 0  # so that no lookup reads the missing table
            raise

    cdef int _fill(self) except -1:
        cdef size_t n = self._count
        cdef size_t i
        cdef uint64_t node
        cdef uint64_t *offsets = <uint64_t *>PyMem_RawCalloc(n, 2 * sizeof(uint64_t) + sizeof(double))
        cdef uint64_t *skips = offsets + n
        cdef double *weights = <double *>(skips + n)
        cdef placement_turn *heap = <placement_turn *>PyMem_RawCalloc(n, sizeof(placement_turn))
        PyMem_RawFree(self._table)
        self._table = <uint16_t *>PyMem_RawCalloc(self._size, sizeof(uint16_t))
        try:
            if offsets == NULL or heap == NULL or self._table == NULL:
                raise MemoryError
            for i in range(n):
                node = _hash64(self.names[i], self._seed)
                offsets[i] = placement_draw(node, 0)
                skips[i] = placement_draw(node, 1)
                weights[i] = self.members[i].weight
            with nogil:
                placement_maglev(self._table, self._size, offsets, skips, weights, <uint32_t>n, heap)
        finally:
            PyMem_RawFree(offsets)
            PyMem_RawFree(heap)
        return 0

    def __dealloc__(self):
        PyMem_RawFree(self._table)

    @property
    def table_size(self):
        """The size of the table, a prime."""
        return self._size

    def table(self):
        """Return the node at each position of the table."""
        cdef uint32_t index
        if self._count == 0:
            return []
        return [self.names[<Py_ssize_t>self._table[index]] for index in range(self._size)]

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return self._table[placement_reduce(key_hash, self._size)]

    cdef dict options(self):
        return {"seed": self._seed, "table_size": self._size}

    cdef uint64_t parameter(self):
        return self._size

    @classmethod
    def from_bytes(cls, form):
        """Return the placement from its bytes. Raises InvalidArgument if they are damaged, of another kind or newer."""
        fields = _form.decode(cls.__name__, form)
        placement = cls(fields.members, table_size=fields.parameter, seed=fields.seed, epoch=fields.epoch)
        _form.check_canonical(cls.__name__, form, placement)
        return placement


assert _NODES_MAX <= 0xffff, "an entry of a Maglev table holds a node number in 16 bits, and one value is reserved"
