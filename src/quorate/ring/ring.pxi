"""The consistent-hash ring: an immutable value that maps keys to nodes (Karger et al. 1997, "Consistent Hashing and Random
Trees").

A node of weight w has max(1, ⌊vnodes·w + ½⌋) points on a circle of 2^64 hashes. Point v is the XXH3-64 of the node's name,
seeded with output v of a SplitMix64 that starts at the ring's seed. The hash of a key is its XXH3-64 with the ring's seed.
The key belongs to the node of the first point at or after that hash, wrapping around at the end. If points are equal, the
smaller name wins. reference.py implements the same rules in plain Python.
"""

cdef extern from "Python.h":
    const char *PyUnicode_AsUTF8AndSize(object value, Py_ssize_t *size) except NULL
    str PyUnicode_FromObject(object value)

cdef extern from *:
    """
    #include "xxh3.h"

    /* Hash the list items start + done … start + count - 1 until one is not an exact ASCII str or bytes, and prefetch the
     * next batch. Returns how many of `count` are done. No Python code runs here, so with a GIL no other thread can change
     * the list, and borrowed references are safe. Without a GIL, the function does nothing. */
    static inline Py_ssize_t hash_items(PyObject *list, Py_ssize_t start, Py_ssize_t done, Py_ssize_t count, uint64_t *hashes,
                                        uint64_t seed) {
    #ifndef Py_GIL_DISABLED
        Py_ssize_t length = PyList_GET_SIZE(list), i;
        for (i = start + count; !done && i < start + 2 * count && i < length; i++) {
            const char *item = (const char *)PyList_GET_ITEM(list, i);
            __builtin_prefetch(item);
            __builtin_prefetch(item + 63); /* the text of a short str may reach into the next cache line */
        }
        for (; done < count && start + done < length; done++) {
            PyObject *item = PyList_GET_ITEM(list, start + done);
            if (PyUnicode_CheckExact(item) && PyUnicode_IS_COMPACT_ASCII(item))
                hashes[done] = xxh3_64(PyUnicode_DATA(item), (size_t)PyUnicode_GET_LENGTH(item), seed);
            else if (PyBytes_CheckExact(item))
                hashes[done] = xxh3_64(PyBytes_AS_STRING(item), (size_t)PyBytes_GET_SIZE(item), seed);
            else
                break;
        }
    #else
        (void)list, (void)start, (void)count, (void)hashes, (void)seed;
    #endif
        return done;
    }
    """
    Py_ssize_t hash_items(list keys, Py_ssize_t start, Py_ssize_t done, Py_ssize_t count, uint64_t *hashes,
                          uint64_t seed) noexcept

cdef uint64_t POINTS_MAX = limits.RING_POINTS_MAX
cdef Py_ssize_t NODES_MAX = limits.RING_NODES_MAX
cdef enum:
    FREE = 0xffff  # the rank of an unused owner number
    SHORT_LIST_MAX = 16  # a preference list up to this length finds duplicates by comparison, a longer one by a table


cdef int check_total(uint64_t points, object weights) except -1:
    """Raise LimitExceeded, with advice, if a ring would have too many points."""
    if points <= POINTS_MAX:
        return 0
    advice = "lower vnodes or weights"
    weights = list(weights)
    factor = gcd(*map(int, weights)) if all(weight == int(weight) for weight in weights) else 1
    if factor > 1:
        advice = f"all weights are multiples of {factor}, so divide them by it"
    raise LimitExceeded(f"a ring has at most {POINTS_MAX} points, and these nodes have {points}; {advice}")


cdef uint32_t points_for(uint32_t vnodes, double weight) except 0:
    """Return the number of points for a weight. Halves round up, and every node has at least one."""
    cdef double exact = floor(vnodes * weight + 0.5)
    if exact > <double>POINTS_MAX:
        raise LimitExceeded(f"{vnodes} vnodes of weight {weight:g} are more than the {POINTS_MAX} points of a largest ring; "
                            "divide all weights by the same number, or lower vnodes")
    return <uint32_t>exact if exact >= 1 else 1


@final
@no_gc
cdef class Ring:
    """A consistent-hash ring: an immutable value that maps keys to nodes.

    ``nodes`` is an iterable of names or of :class:`Member`, or a mapping from name to weight. ``vnodes`` (1 to 65,536) is
    the number of points of a node of weight 1. More points balance the load better, and each costs 10 bytes plus 2 to 4 for
    the index. A different ``seed`` (64 bits) places all keys differently. ``epoch`` counts changes, and equality ignores
    it.

    Rings with the same members, vnodes and seed are identical in every process, whatever their history. Each change returns
    a new ring, so any thread may read a ring without a lock.

    Raises TypeError for nodes of other types, :class:`quorate.errors.InvalidArgument` for duplicate or empty names, for
    white space around a name and for numbers out of range, and :class:`quorate.errors.LimitExceeded` above 65,535 nodes or
    16,777,216 points.

    Source: D. Karger et al., "Consistent Hashing and Random Trees", STOC 1997.

    >>> ring = Ring(["cache-1", "cache-2", "cache-3"])
    >>> ring["user:42"]
    'cache-1'
    >>> ring.nodes("user:42", 2)
    ('cache-1', 'cache-3')
    >>> ring.add("cache-4").remove("cache-4") == ring
    True
    """

    def __cinit__(self, nodes=(), *, vnodes=160, seed=0, epoch=0):
        self._vnodes = <uint32_t>checked_unsigned(vnodes, "vnodes", 1, limits.RING_VNODES_MAX)
        self._seed = checked_unsigned(seed, "seed", 0, UINT64_MAX)
        self._epoch = checked_unsigned(epoch, "epoch", 0, UINT64_MAX)
        self._set_members(members_of(nodes))
        self._build()

    def __dealloc__(self):
        points_free(&self._points)
        PyMem_RawFree(self._nodes)
        PyMem_RawFree(self._ranks)

    # Construction

    cdef int _allocate(self, Py_ssize_t nodes, Py_ssize_t owners) except -1:
        PyMem_RawFree(self._nodes)
        PyMem_RawFree(self._ranks)
        self._nodes = <node_state *>PyMem_RawCalloc(nodes + 1, sizeof(node_state))
        self._ranks = <uint16_t *>PyMem_RawCalloc(owners + 1, sizeof(uint16_t))
        if self._nodes == NULL or self._ranks == NULL:
            raise MemoryError()
        return 0

    cdef int _set_members(self, dict members) except -1:
        """Set the names, weights and zones from the result of members_of(). This builds no points."""
        cdef Py_ssize_t i, count = len(members)
        cdef Member member
        cdef list names = list(members)
        cdef list zones
        if count > NODES_MAX:
            raise LimitExceeded(f"a ring has at most {NODES_MAX} nodes, not {count}")
        names.sort()
        self._names = tuple(names)
        zones = [None if member is None else (<Member>member).zone for member in [members[name] for name in names]]
        self._zones = tuple(zones) if any(zones) else None
        self._allocate(count, count)
        for i in range(count):
            member = members[names[i]]
            self._nodes[i].weight = 1.0 if member is None else member.weight
            self._nodes[i].count = points_for(self._vnodes, self._nodes[i].weight)
        self._number_zones()
        return 0

    cdef int _number_zones(self) except -1:
        cdef dict numbers = {None: 0}
        cdef Py_ssize_t i
        if self._zones is not None:
            for i in range(PyTuple_GET_SIZE(self._zones)):
                self._nodes[i].zone = numbers.setdefault(self._zones[i], len(numbers))
        self._zone_count = len(numbers)
        return 0

    cdef int _build(self) except -1:
        """Build all points from the names and their point counts."""
        cdef Py_ssize_t i, nodes = PyTuple_GET_SIZE(self._names)
        cdef uint64_t total = 0
        cdef Py_ssize_t size = 0
        cdef int done
        cdef points_node *sources
        for i in range(nodes):
            total += self._nodes[i].count
        if total > POINTS_MAX:
            check_total(total, [self._nodes[i].weight for i in range(nodes)])
        sources = <points_node *>PyMem_RawCalloc(nodes + 1, sizeof(points_node))
        if sources == NULL:
            raise MemoryError()
        try:
            for i in range(nodes):
                sources[i].name = PyUnicode_AsUTF8AndSize(<object>PyTuple_GET_ITEM(self._names, i), &size)
                sources[i].length = <size_t>size
                sources[i].count = self._nodes[i].count
                self._ranks[i] = <uint16_t>i
            self._owners = self._names
            points_free(&self._points)
            with nogil:
                done = points_build(&self._points, sources, <uint32_t>nodes, self._seed)
        finally:
            PyMem_RawFree(sources)
        if done < 0:
            raise MemoryError()
        return 0

    cdef Ring _successor(self, tuple names, tuple zones, tuple owners, object epoch):
        """Return a ring without weights or points. Its epoch is `epoch`, or by default the next one."""
        cdef Ring ring = Ring.__new__(Ring)
        if epoch is None and self._epoch == UINT64_MAX:
            raise InvalidArgument(f"the epoch {self._epoch} is the last one; make a new ring")
        ring._vnodes = self._vnodes
        ring._seed = self._seed
        ring._epoch = self._epoch + 1 if epoch is None else checked_unsigned(epoch, "epoch", 0, UINT64_MAX)
        ring._names = names
        ring._zones = zones
        ring._owners = owners
        ring._allocate(PyTuple_GET_SIZE(names), PyTuple_GET_SIZE(owners))
        return ring

    cdef int _derive_points(self, Ring base, Py_ssize_t number, uint32_t first, uint32_t last, bint drop) except -1:
        """Take the points of `base`, and add or drop the points `first` to `last` - 1 of the owner with this number."""
        cdef uint32_t count = last - first
        cdef uint64_t total = base._points.count - count if drop else <uint64_t>base._points.count + count
        cdef uint64_t *hashes
        cdef int done
        if total > POINTS_MAX or not points_keeps_blocks(&base._points, <uint32_t>total):
            return self._build()
        hashes = sorted_points((base if drop else self)._owners[number], self._seed, first, last)
        points_free(&self._points)
        with nogil:
            if drop:
                done = points_drop(&self._points, &base._points, hashes, count, <uint16_t>number)
            else:
                done = points_merge(&self._points, &base._points, hashes, count, <uint16_t>number, self._ranks)
        PyMem_RawFree(hashes)
        if done < 0:
            raise MemoryError()
        return 0

    cdef Py_ssize_t _owner_number(self, Py_ssize_t rank) except -1:
        """Return the number of the owner with this rank. For FREE, return the first unused number."""
        cdef Py_ssize_t number = 0
        while number < PyTuple_GET_SIZE(self._owners) and self._ranks[number] != rank:
            number += 1
        return number

    def add(self, node, *, weight=None, zone=None, epoch=None):
        """Return a new ring with one more node: a name (with ``weight``, by default 1.0, and ``zone``), or a Member.

        Like every change, this increments the epoch, or sets it to ``epoch``.

        Raises InvalidArgument if the name is taken, and the errors of the constructor.

        >>> Ring(["a"]).add("b", weight=2).names
        ('a', 'b')
        """
        cdef Member member
        cdef Ring ring
        cdef Py_ssize_t i, rank, number, nodes = PyTuple_GET_SIZE(self._names)
        if isinstance(node, Member):
            if weight is not None or zone is not None:
                raise TypeError("a Member has its weight and zone; pass them only with a name")
            member = node
        else:
            member = Member(node, 1.0 if weight is None else weight, zone)
        rank = self._position(member.name)
        if rank < nodes and self._names[rank] == member.name:
            raise InvalidArgument(f"the ring has a node {short_repr(member.name)} already; names must be distinct")
        if nodes == NODES_MAX:
            raise LimitExceeded(f"a ring has at most {NODES_MAX} nodes")
        zones = self._zones
        if zones is not None or member.zone is not None:
            zones = zones or (None,) * nodes
            zones = (*zones[:rank], member.zone, *zones[rank:])
        number = self._owner_number(FREE)
        ring = self._successor(self._names[:rank] + (member.name,) + self._names[rank:], zones,
                           self._owners[:number] + (member.name,) + self._owners[number + 1:], epoch)
        memcpy(ring._nodes, self._nodes, rank * sizeof(node_state))
        memcpy(ring._nodes + rank + 1, self._nodes + rank, (nodes - rank) * sizeof(node_state))
        ring._nodes[rank].weight = member.weight
        ring._nodes[rank].count = points_for(self._vnodes, member.weight)
        ring._number_zones()
        for i in range(PyTuple_GET_SIZE(self._owners)):
            ring._ranks[i] = self._ranks[i] + (rank <= self._ranks[i] < FREE)
        ring._ranks[number] = <uint16_t>rank
        ring._derive_points(self, number, 0, ring._nodes[rank].count, False)
        return ring

    def remove(self, name, /, *, epoch=None):
        """Return a new ring without this node. Raises InvalidArgument if there is no such node.

        >>> Ring(["a", "b"]).remove("a").names
        ('b',)
        """
        cdef Py_ssize_t i, rank = self._rank_of(name), number = self._owner_number(rank), nodes = PyTuple_GET_SIZE(self._names)
        cdef Ring ring
        zones = self._zones
        if zones is not None:
            zones = zones[:rank] + zones[rank + 1:]
            zones = zones if any(zones) else None
        ring = self._successor(self._names[:rank] + self._names[rank + 1:], zones,
                           self._owners[:number] + (None,) + self._owners[number + 1:], epoch)
        memcpy(ring._nodes, self._nodes, rank * sizeof(node_state))
        memcpy(ring._nodes + rank, self._nodes + rank + 1, (nodes - rank - 1) * sizeof(node_state))
        ring._number_zones()
        for i in range(PyTuple_GET_SIZE(self._owners)):
            ring._ranks[i] = self._ranks[i] - (rank < self._ranks[i] < FREE)
        ring._ranks[number] = FREE
        ring._derive_points(self, number, 0, self._nodes[rank].count, True)
        return ring

    def with_weight(self, name, weight, *, epoch=None):
        """Return a new ring in which this node has another weight. Raises InvalidArgument if there is no such node.

        >>> ring = Ring(["a", "b"]).with_weight("b", 3)
        >>> [round(share, 2) for share in ring.share().values()]
        [0.25, 0.75]
        """
        cdef Py_ssize_t rank = self._rank_of(name), nodes = PyTuple_GET_SIZE(self._names)
        cdef double checked = checked_weight(weight)
        cdef uint32_t before = self._nodes[rank].count, after = points_for(self._vnodes, checked)
        cdef Ring ring = self._successor(self._names, self._zones, self._owners, epoch)
        memcpy(ring._nodes, self._nodes, nodes * sizeof(node_state))
        memcpy(ring._ranks, self._ranks, PyTuple_GET_SIZE(self._owners) * sizeof(uint16_t))
        ring._zone_count = self._zone_count
        ring._nodes[rank].weight = checked
        ring._nodes[rank].count = after
        # Points are numbered, so a change of weight only adds or removes the last ones.
        ring._derive_points(self, self._owner_number(rank), min(before, after), max(before, after), after < before)
        return ring

    # Lookups

    def __getitem__(self, key):
        """Return the owner of a key. Raises EmptyRing if there is no node, and TypeError if the key is not text or bytes."""
        cdef uint64_t h = hash_key(key, self._seed)
        if self._points.count == 0:
            raise EmptyRing()
        return <object>PyTuple_GET_ITEM(self._owners, points_owner(&self._points, h))

    @always_allow_keywords(False)
    def node(self, key, /):
        """Return the owner of a key, like ``ring[key]``.

        >>> Ring(["a", "b"]).node("x") == Ring(["a", "b"])[b"x"]
        True
        """
        cdef uint64_t h = hash_key(key, self._seed)
        if self._points.count == 0:
            raise EmptyRing()
        return <object>PyTuple_GET_ITEM(self._owners, points_owner(&self._points, h))

    @always_allow_keywords(False)
    def hash(self, key, /):
        """Return the position of a key on the circle, from 0 to 2**64 - 1: XXH3-64 with the ring's seed.

        >>> hex(Ring().hash("x"))
        '0xeaf06c6480b2cd11'
        """
        return hash_key(key, self._seed)

    def nodes(self, key, n, *, bint zones=False):
        """Return the first ``n`` distinct nodes for a key, in order of preference. The first is the owner.

        With ``zones``, the list has one node of each zone first, then a second node of each zone, and so on. All nodes
        without a zone count as one zone.

        Raises InvalidArgument unless ``n`` is from 1 to ``len(ring)``.

        >>> from quorate.ring import Member
        >>> ring = Ring([Member("a1", zone="a"), Member("a2", zone="a"), Member("b1", zone="b")])
        >>> ring.nodes("u", 2), ring.nodes("u", 2, zones=True)
        (('a1', 'a2'), ('a1', 'b1'))
        """
        cdef uint64_t h = hash_key(key, self._seed)
        cdef Py_ssize_t wanted = n, found_count = 0, i, nodes = PyTuple_GET_SIZE(self._names)
        cdef uint16_t seen[SHORT_LIST_MAX]
        cdef uint16_t owner
        cdef points_cursor cursor
        cdef PyObject *name
        cdef tuple result
        if n is True:
            refuse_boolean("n", n)
        if wanted < 1 or wanted > nodes:
            if nodes == 0:
                raise EmptyRing()
            raise InvalidArgument(f"n must be from 1 to {nodes}, the number of nodes, not {wanted}")
        points_seek(&self._points, h, &cursor)
        if zones and self._zone_count > 1:
            return spread(&cursor, wanted, self._owners, self._ranks, self._nodes, nodes, self._zone_count)
        if wanted > SHORT_LIST_MAX:
            return first_distinct(&cursor, wanted, self._owners)
        result = PyTuple_New(wanted)
        # Every node has a point, so the loop ends within one lap.
        while True:
            owner = points_at_owner(&cursor)
            for i in range(found_count):
                if seen[i] == owner:
                    break
            else:
                seen[found_count] = owner
                name = PyTuple_GET_ITEM(self._owners, owner)
                Py_INCREF(<object>name)
                PyTuple_SET_ITEM(result, found_count, <object>name)
                found_count += 1
                if found_count == wanted:
                    return result
            points_turn(&cursor)

    def node_many(self, keys):
        """Return the owners of many keys as a list of names. Raises the errors of ``ring[key]``.

        >>> Ring(["a"]).node_many(["x", b"y"])
        ['a', 'a']
        """
        cdef list source, result
        cdef Py_ssize_t i, n, start, size
        cdef uint64_t hashes[POINTS_BATCH]
        cdef int32_t owners[POINTS_BATCH]
        cdef PyObject *name
        if isinstance(keys, (str, bytes, bytearray, memoryview)):
            raise TypeError(f"keys must be an iterable of keys, not one {type(keys).__name__}")
        source = keys if type(keys) is list else list(keys)
        n = len(source)
        if n and self._points.count == 0:
            raise EmptyRing()
        result = PyList_New(n)
        for start in range(0, n, POINTS_BATCH):
            size = min(n - start, <Py_ssize_t>POINTS_BATCH)
            i = 0
            while True:
                i = hash_items(source, start, i, size, hashes, self._seed)
                if i == size:
                    break
                # Another thread or a key's buffer method may shorten the list, which must raise IndexError.
                with boundscheck(True):
                    key = source[start + i]
                hashes[i] = hash_key(key, self._seed)
                i += 1
            points_find_many(&self._points, hashes, owners, <size_t>size)
            for i in range(size):
                name = PyTuple_GET_ITEM(self._owners, owners[i])
                Py_INCREF(<object>name)
                PyList_SET_ITEM(result, start + i, <object>name)
        return result

    def index_many(self, keys, out=None, *, bint hashed=False):
        """Return the owners of a buffer of keys, as positions in ``ring.names`` in a buffer of 32-bit integers.

        ``keys`` is a C-contiguous buffer of 64-bit integers or of fixed-width byte strings. An integer ``k`` is looked up
        like ``ring[k.to_bytes(8, "little")]``, or with ``hashed`` is taken as a result of :meth:`hash`. Byte strings have a
        format such as ``"16s"`` (NumPy's ``S16``) or are the rows of a two-dimensional byte array. All their bytes count,
        including padding.

        The result is written to ``out``, a writable C-contiguous buffer with one 32-bit integer for each key. By default it
        is a new ``array.array("i")``. The lookups release the GIL.

        Raises TypeError for other item types, InvalidArgument for other sizes or layouts, and EmptyRing if there is no
        node.

        >>> from array import array
        >>> Ring(["a", "b"]).index_many(array("Q", [1, 2, 3]))
        array('i', [0, 1, 0])
        """
        if self._points.count == 0:
            raise EmptyRing()
        return index_buffer(&self._points, NULL if self._owners is self._names else self._ranks, keys, out, self._seed, hashed)

    # Inspection

    def __len__(self):
        return PyTuple_GET_SIZE(self._names)

    def __iter__(self):
        return iter(self._names)

    def __contains__(self, name):
        cdef Py_ssize_t rank
        if not isinstance(name, str):
            return False
        rank = self._position(name)
        return rank < PyTuple_GET_SIZE(self._names) and self._names[rank] == name

    cdef Py_ssize_t _position(self, object name) except -2:
        """Return the index of a name in the sorted names, or the index at which it would be inserted."""
        cdef Py_ssize_t low = 0, high = PyTuple_GET_SIZE(self._names), middle
        while low < high:
            middle = (low + high) // 2
            if <object>PyTuple_GET_ITEM(self._names, middle) < name:
                low = middle + 1
            else:
                high = middle
        return low

    cdef Py_ssize_t _rank_of(self, object name) except -1:
        """Return the index of a name in the sorted names. Raises InvalidArgument if there is no such node."""
        cdef Py_ssize_t rank
        if not isinstance(name, str):
            raise TypeError(f"a node name must be a str, not {type(name).__name__}")
        # Convert to an exact str, because a subclass may override comparison.
        name = PyUnicode_FromObject(name)
        rank = self._position(name)
        if rank == PyTuple_GET_SIZE(self._names) or self._names[rank] != name:
            raise InvalidArgument(f"the ring has no node {short_repr(name)}; its nodes are in ring.names")
        return rank

    @property
    def names(self):
        """The names of the nodes in order, as a tuple."""
        return self._names

    @property
    def members(self):
        """The nodes in the order of their names, as a tuple of :class:`Member`."""
        return tuple([stored_member(name, weight, zone) for name, weight, zone in self._entries()])

    def member(self, name, /):
        """Return a node with its weight and zone. Raises InvalidArgument if there is no such node."""
        cdef Py_ssize_t rank = self._rank_of(name)
        return stored_member(self._names[rank], self._nodes[rank].weight, None if self._zones is None else self._zones[rank])

    @property
    def vnodes(self):
        """The number of points of a node with weight 1."""
        return self._vnodes

    @property
    def seed(self):
        """The 64-bit seed of all hashes."""
        return self._seed

    @property
    def epoch(self):
        """The number of changes that led to this ring. Equality ignores it."""
        return self._epoch

    cdef list _entries(self):
        cdef Py_ssize_t i
        return [(self._names[i], self._nodes[i].weight, None if self._zones is None else self._zones[i])
                for i in range(PyTuple_GET_SIZE(self._names))]

    @property
    def fingerprint(self):
        """A 64-bit number that is equal for equal rings, and practically never for others. It ignores the epoch."""
        return form.fingerprint(self._vnodes, self._seed, self._entries(), len(self))

    def to_bytes(self):
        """Return the ring as bytes, with version and checksum. Equal rings of one epoch have equal bytes.

        >>> Ring.from_bytes(Ring(["a", "b"]).to_bytes()).names
        ('a', 'b')
        """
        return form.encode(self._vnodes, self._seed, self._epoch, self._entries(), len(self))

    @staticmethod
    def from_bytes(data, /):
        """Return the ring from its bytes. Raises InvalidArgument if they are damaged or of a newer version, and
        LimitExceeded if the ring would have too many points."""
        return ring_from_bytes(bytes(memoryview(data)))

    def __reduce__(self):
        return ring_from_bytes, (self.to_bytes(),)

    def __copy__(self):
        return self

    def __deepcopy__(self, memo):
        return self

    def __hash__(self):
        return hash(self.fingerprint)

    def __eq__(self, other):
        if not isinstance(other, Ring):
            return NotImplemented
        cdef Ring ring = other
        cdef Py_ssize_t i
        if self is ring:
            return True
        if self._vnodes != ring._vnodes or self._seed != ring._seed or self._names != ring._names or self._zones != ring._zones:
            return False
        for i in range(PyTuple_GET_SIZE(self._names)):
            if self._nodes[i].weight != ring._nodes[i].weight:
                return False
        return True

    def __repr__(self):
        cdef Py_ssize_t nodes = len(self)
        labels = [name if weight == 1 else f"{name}:{weight:g}" for name, weight, _zone in self._entries()[:6]]
        text = ", ".join(labels) + (", …" if nodes > 6 else "")
        return (f"<Ring of {nodes} node{'' if nodes == 1 else 's'}{': ' if nodes else ''}{text}; {self._points.count} points, "
                f"vnodes {self._vnodes}, seed {self._seed}, epoch {self._epoch}>")

    def __sizeof__(self):
        return (object.__sizeof__(self) + points_bytes(&self._points) + (PyTuple_GET_SIZE(self._names) + 1) * sizeof(node_state)
                + (PyTuple_GET_SIZE(self._owners) + 1) * sizeof(uint16_t))

    def points(self):
        """Return all points in order, as a list of (hash, name).

        >>> len(Ring(["a", "b"], vnodes=3).points())
        6
        """
        return points_list(&self._points, self._owners)

    def ranges(self):
        """Return the owner of every hash, as a list of :class:`Range` ``(start, end, node)`` from 0 to 2**64.

        Ranges are half-open, and adjacent ranges of one node are merged. If the arc of a node crosses 0, that node has both
        the first and the last range.

        >>> Ring(["a"]).ranges()
        [Range(start=0, end=18446744073709551616, node='a')]
        """
        return ranges_list(&self._points, self._owners)

    def share(self):
        """Return the exact share of each node, as a dict from name to a number from 0 to 1.

        >>> Ring(["a"]).share()
        {'a': 1.0}
        """
        return shares(&self._points, self._owners, self._names)

    def diff(self, other):
        """Return the ranges whose owner differs in another ring, as a list of :class:`Move` ``(start, end, source,
        target)``.

        The ranges are exact: all other keys keep their owner. Raises InvalidArgument if the seeds differ, because then
        every key has a different hash.

        >>> ring = Ring(["a", "b"])
        >>> {(move.source, move.target) for move in ring.diff(ring.add("c"))} == {("a", "c"), ("b", "c")}
        True
        """
        if not isinstance(other, Ring):
            raise TypeError(f"diff takes a Ring, not {type(other).__name__}")
        if self._seed != (<Ring>other)._seed:
            raise InvalidArgument(f"rings of seeds {self._seed} and {other.seed} hash keys differently, so no range moves as one")
        return moves_list(&self._points, self._owners, &(<Ring>other)._points, (<Ring>other)._owners)


cdef uint64_t *sorted_points(str name, uint64_t seed, uint32_t first, uint32_t last) except NULL:
    cdef Py_ssize_t size = 0
    cdef const char *text = PyUnicode_AsUTF8AndSize(name, &size)
    cdef uint64_t *hashes = <uint64_t *>PyMem_RawMalloc((last - first + 1) * sizeof(uint64_t))
    if hashes == NULL:
        raise MemoryError()
    points_generate(hashes, text, <size_t>size, seed, first, last)
    points_sort(hashes, last - first)
    return hashes


def ring_from_bytes(bytes data):
    """Return the ring from its bytes. Pickles refer to this function by name."""
    vnodes, seed, epoch, nodes = form.decode(data)
    cdef Ring ring = Ring.__new__(Ring, vnodes=vnodes, seed=seed, epoch=epoch)
    ring._set_members({name: stored_member(name, weight, zone) for name, weight, zone in nodes})
    ring._build()
    return ring
