"""Ketama hashing with the same placements as libketama, libmemcached and uhashring, to share servers with their users.

csrc/ketama.c implements the continuum.
"""

cdef enum dialect_code:
    LIBKETAMA = 1
    LIBMEMCACHED = 2
    UHASHRING = 3
    # Only in the byte form: libmemcached with a name that pylibmc rewrites. Earlier releases hashed such a name as it is
    # written, which is what a form with LIBMEMCACHED still means.
    PYLIBMC = 4


cdef enum:
    TEXT_BYTES_MAX = 258 + KETAMA_SUFFIX_MAX


assert _NAME_MAX < 256, "a node name, the ':0' of a socket and the suffix fit TEXT_BYTES_MAX"
assert 160 * _NODES_MAX <= _POINTS_MAX, "every dialect makes at most 160 points for each node on average"

cdef dict CODES = {"libketama": LIBKETAMA, "libmemcached": LIBMEMCACHED, "uhashring": UHASHRING}
cdef dict DIALECTS = {code: dialect for dialect, code in CODES.items()}


cdef uint32_t md5_of_other_key(object key) except? 0xffffffff:
    """Return the first MD5 word of a key that is neither an exact ASCII str nor exact bytes."""
    cdef uint32_t words[4]
    cdef bytes data
    _hash64(key)  # raises the usual errors for an invalid key
    data = str.encode(key) if isinstance(key, str) else memoryview(key).tobytes()
    md5_words(PyBytes_AS_STRING(data), <size_t>PyBytes_GET_SIZE(data), words)
    return words[0]


cdef bint has_rewritten_name(object members) except -1:
    return any([_parse_server(member.name).address != member.name for member in members])


cdef Member with_weight_in_name(Member member, bint is_default):
    """Return a server with the weight that its name has, if any. Without `is_default`, the weights must agree."""
    weight = _parse_server(member.name).weight
    if weight is None:
        return member
    if not is_default and member.weight != weight:
        raise InvalidArgument(
            f"the server {short_repr(member.name)} has the weight {weight} in its name, and cannot also have "
            f"{member.weight:g}; give only one of them"
        )
    return stored_member(member.name, weight, member.zone)


@cython.final
cdef class Ketama(Placed):
    """Ketama hashing with exactly the placements of another library.

    ``dialect`` is ``"libketama"`` (a name is the server's address as written in its file, and a weight is its memory),
    ``"libmemcached"`` (pylibmc's ``ketama_weighted``; a name is written as for pylibmc, such as ``host``, ``[::1]:port`` or
    ``host:port:weight``) or ``"uhashring"`` (``HashRing(hash_fn="ketama")``). ``nodes`` is an iterable of names or Members,
    or a mapping from name to weight. The order of the nodes matters only if two of them have the same point.

    Prefer :class:`Ring` unless you need the compatibility: in Ketama, changing one weight changes the number of points of
    every node, and points have only 32 bits.

    Keys are str (UTF-8) or bytes-like. Raises TypeError for nodes of other types, and
    :class:`quorate.errors.InvalidArgument` for an unknown dialect, duplicate or empty names, and weights that are not
    integers from 1 to 1,000,000.

    Source: R. Jones, libketama, 2007; libmemcached 1.0 ``hosts.cc``; uhashring 2.5.

    >>> servers = Ketama({"127.0.0.1:11211": 600, "127.0.0.1:11212": 400}, dialect="libketama")
    >>> servers["test"], servers.hash("test"), servers.point("test")
    ('127.0.0.1:11211', 3446378249, 3454255383)
    """

    cdef:
        ketama_point *_points  # _point_count of them, sorted; owned; NULL without nodes
        uint32_t *_first  # bucket index, 2^_bits + 1 entries; owned
        size_t _point_count
        unsigned _bits
        int _dialect
        bint _rewrites_names  # see PYLIBMC

    def __init__(self, nodes=(), *, dialect="libketama", epoch=0):
        if dialect not in CODES:
            raise InvalidArgument(f"dialect must be one of {', '.join(map(repr, CODES))}, not {dialect!r:.60}")
        self._set_up(nodes, CODES[dialect], epoch, False)

    cdef int _set_up(self, object nodes, int dialect, object epoch, bint as_written) except -1:
        cdef list members = checked_members(nodes)
        cdef bint rewrites_names = dialect == LIBMEMCACHED and not as_written and has_rewritten_name(members)
        if rewrites_names:
            members = [with_weight_in_name(member, member.weight == 1) for member in members]
        self.set_members(members, 0, epoch, False)
        self._dialect = dialect
        self._rewrites_names = rewrites_names
        for member in self.members:
            if member.weight != int(member.weight):
                self._count = 0  # so that no lookup reads the missing points
                raise InvalidArgument(
                    f"a ketama weight must be a whole number from 1 on, and {member.name!r:.60} has {member.weight:g}"
                )
        if self._count:
            self._build()
        return 0

    cdef bint _is_as_written(self) except -1:
        """Return whether this is a stored placement of an earlier release, with names that pylibmc would rewrite."""
        return self._dialect == LIBMEMCACHED and not self._rewrites_names and has_rewritten_name(self.members)

    cdef Placed with_members(self, list members):
        cdef Ketama after = Ketama.__new__(Ketama)
        if self._epoch == UINT64_MAX:
            raise InvalidArgument(f"the epoch {self._epoch} is the last one; make a new Ketama")
        after._set_up(members, self._dialect, self._epoch + 1, self._is_as_written())
        return after

    def with_weight(self, name, weight):
        """Return a new placement in which this node has another weight.

        Raises InvalidArgument if there is no such node, or if its name has another weight in it.
        """
        if self._rewrites_names:
            with_weight_in_name(stored_member(name, weight), False)
        return Placed.with_weight(self, name, weight)

    cdef uint32_t _digests(self, uint64_t weight, uint64_t total) noexcept:
        if self._dialect == LIBKETAMA:
            return ketama_digests_libketama(weight, total, self._count)
        if self._dialect == LIBMEMCACHED:
            return ketama_digests_libmemcached(weight, total, self._count)
        return <uint32_t>(40 * <uint64_t>self._count * weight // total)  # < 2^63 by the bounds of count and weight

    cdef int _build(self) except -1:
        cdef list weights = [int(member.weight) for member in self.members]
        cdef uint64_t total = sum(weights)
        cdef size_t count = 0, index = 0
        cdef uint32_t digests, owner
        cdef char text[TEXT_BYTES_MAX]
        cdef bytes name
        cdef ketama_point *unsorted
        for weight in weights:
            count += <size_t>KETAMA_POINTS_PER_DIGEST * self._digests(weight, total)
        self._bits = ketama_bits(count)
        PyMem_RawFree(self._points)
        PyMem_RawFree(self._first)
        self._points = <ketama_point *>PyMem_RawCalloc(count + 1, sizeof(ketama_point))
        self._first = <uint32_t *>PyMem_RawCalloc((<size_t>1 << self._bits) + 1, sizeof(uint32_t))
        unsorted = <ketama_point *>PyMem_RawCalloc(count + 1, sizeof(ketama_point))
        try:
            if self._points == NULL or self._first == NULL or unsorted == NULL:
                raise MemoryError
            for owner in range(self._count):
                name = (_parse_server(self.names[owner]).address if self._rewrites_names else self.names[owner]).encode()
                if self._dialect == LIBMEMCACHED:
                    name = name.removesuffix(b":11211")
                digests = self._digests(weights[owner], total)
                memcpy(text, PyBytes_AS_STRING(name), <size_t>PyBytes_GET_SIZE(name))
                ketama_points(text, <size_t>PyBytes_GET_SIZE(name), digests, KETAMA_POINTS_PER_DIGEST, owner, unsorted + index)
                index += <size_t>KETAMA_POINTS_PER_DIGEST * digests
            # The sort is stable, so among equal points the node that was listed first wins.
            ketama_sort(unsorted, count, self._bits, self._points, self._first)
            if self._dialect == UHASHRING:
                ketama_last_wins(self._points, count)
            self._point_count = count
        finally:
            PyMem_RawFree(unsorted)
        return 0

    def __dealloc__(self):
        PyMem_RawFree(self._points)
        PyMem_RawFree(self._first)

    cdef uint64_t hash_of(self, object key) except? 0xffffffffffffffff:
        cdef uint32_t words[4]
        if PyUnicode_CheckExact(key) and PyUnicode_IS_COMPACT_ASCII(key):
            md5_words(PyUnicode_DATA(key), <size_t>PyUnicode_GET_LENGTH(key), words)
            return words[0]
        if PyBytes_CheckExact(key):
            md5_words(PyBytes_AS_STRING(key), <size_t>PyBytes_GET_SIZE(key), words)
            return words[0]
        return md5_of_other_key(key)

    cdef size_t _point_of(self, uint64_t key_hash) noexcept nogil:
        cdef size_t index
        if self._dialect == UHASHRING:
            index = ketama_find_above(self._points, self._point_count, self._first, self._bits, <uint32_t>key_hash)
        else:
            index = ketama_find(self._points, self._point_count, self._first, self._bits, <uint32_t>key_hash)
        return index if index < self._point_count else 0

    cdef uint32_t owner_of(self, uint64_t key_hash) noexcept nogil:
        return self._points[self._point_of(key_hash)].owner

    cdef int preference_list(self, uint64_t key_hash, uint32_t wanted, uint32_t *out) except -1 nogil:
        """Write the distinct owners along the continuum, then the nodes whose weight is too small for a point."""
        cdef size_t index = self._point_of(key_hash), step
        cdef uint32_t found_count = 0, owner
        cdef uint8_t *seen = <uint8_t *>PyMem_RawCalloc(self._count, 1)
        if seen == NULL:
            raise MemoryError
        for step in range(self._point_count):
            if found_count == wanted:
                break
            owner = self._points[index].owner
            if not seen[owner]:
                seen[owner] = True
                out[found_count] = owner
                found_count += 1
            index = index + 1 if index + 1 < self._point_count else 0
        for owner in range(self._count):
            if found_count == wanted:
                break
            if not seen[owner]:
                out[found_count] = owner
                found_count += 1
        PyMem_RawFree(seen)
        return 0

    @property
    def dialect(self):
        """The library whose placements are reproduced."""
        return DIALECTS[self._dialect]

    def point(self, key):
        """Return the 32-bit point that owns a key, or None if there is no node."""
        cdef uint64_t key_hash = self.hash_of(key)
        return self._points[self._point_of(key_hash)].hash if self._point_count else None

    def points(self):
        """Return all points in order, as a list of (32-bit number, owner)."""
        cdef size_t i
        return [(self._points[i].hash, self.names[<Py_ssize_t>self._points[i].owner]) for i in range(self._point_count)]

    cdef dict options(self):
        return {"dialect": DIALECTS[self._dialect]}

    cdef uint64_t parameter(self):
        return <uint64_t>(<int>PYLIBMC if self._rewrites_names else self._dialect)

    @classmethod
    def from_bytes(cls, form):
        """Return the placement from its bytes. Raises InvalidArgument if they are damaged, of another kind or newer."""
        cdef Ketama placement = Ketama.__new__(Ketama)
        fields = _form.decode(cls.__name__, form)
        dialect = CODES["libmemcached"] if fields.parameter == PYLIBMC else fields.parameter
        if dialect not in DIALECTS:
            raise _form.invalid_form(cls.__name__, f"it has dialect {fields.parameter}, which this release does not know")
        placement._set_up(fields.members, dialect, fields.epoch, fields.parameter != PYLIBMC)
        _form.check_canonical(cls.__name__, form, placement)
        return placement
