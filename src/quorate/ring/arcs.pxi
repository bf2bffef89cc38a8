"""The ranges and shares of a ring, and the differences between two rings."""

cdef object HASH_SPACE = 2**64


cdef list points_list(const c_points *ring, tuple owners):
    cdef list points = []
    cdef points_cursor cursor
    points_first(ring, &cursor)
    while not points_at_end(&cursor):
        points.append((points_at_hash(&cursor), owners[points_at_owner(&cursor)]))
        points_next(&cursor)
    return points


cdef void skip_hash(points_cursor *cursor) noexcept nogil:
    """Advance the cursor to the first point with a greater hash, or to the end."""
    cdef uint64_t h = points_at_hash(cursor)
    while not points_at_end(cursor) and points_at_hash(cursor) == h:
        points_next(cursor)


cdef list ranges_list(const c_points *ring, tuple owners):
    """Return the ranges from 0 to 2**64. Adjacent ranges of one owner are merged."""
    cdef list ranges = []
    cdef uint64_t last, start = 0
    cdef uint16_t owner
    cdef points_cursor cursor
    if ring.count == 0:
        return ranges
    points_first(ring, &cursor)
    while True:
        # Among equal hashes the first point wins, and the end belongs to the owner of the first point. A range ends after
        # its point if the next hash has another owner.
        owner = points_at_owner(&cursor)
        last = points_at_hash(&cursor)
        if last == UINT64_MAX:
            ranges.append(Range(start, HASH_SPACE, owners[owner]))
            return ranges
        skip_hash(&cursor)
        if points_at_owner(&cursor) != owner:
            ranges.append(Range(start, last + 1, owners[owner]))
            start = last + 1


cdef dict shares(const c_points *ring, tuple owners, tuple names):
    cdef Py_ssize_t i, count = len(owners)
    cdef bint any_arc = False
    cdef dict result = dict.fromkeys(names)
    cdef points_cursor cursor
    cdef uint64_t *arcs = <uint64_t *>PyMem_RawCalloc(count + 1, sizeof(uint64_t))
    if arcs == NULL:
        raise MemoryError()
    try:
        points_arcs(ring, arcs)
        for i in range(count):
            if owners[i] is not None:
                any_arc = any_arc or arcs[i] != 0
                result[owners[i]] = <object>arcs[i] / HASH_SPACE
    finally:
        PyMem_RawFree(arcs)
    if result and not any_arc:
        # The sum 2**64 wrapped around to 0, so the node of the first point owns the whole circle.
        points_first(ring, &cursor)
        result[owners[points_at_owner(&cursor)]] = 1.0
    return result


cdef list moves_list(const c_points *a, tuple a_owners, const c_points *b, tuple b_owners):
    """Walk both circles once, and return the ranges whose owners differ."""
    cdef list moves = []
    cdef points_cursor i, j
    cdef uint64_t last, start = 0, move_start = 0
    cdef int32_t source, target, old_source = -1, old_target = -1  # -1: nothing moves, or no node
    cdef Py_ssize_t k
    cdef bint same_numbering = True  # except for owners that only one ring has
    cdef dict numbers = None
    cdef int32_t *number_in_a
    if a.count == 0 and b.count == 0:
        return moves
    number_in_a = <int32_t *>PyMem_RawCalloc(len(b_owners) + 1, sizeof(int32_t))
    if number_in_a == NULL:
        raise MemoryError()
    try:
        for k in range(len(b_owners)):
            number_in_a[k] = <int32_t>k
            if k >= len(a_owners) or a_owners[k] is not b_owners[k]:
                if numbers is None:
                    numbers = {name: k for k, name in enumerate(a_owners) if name is not None}
                number_in_a[k] = numbers.get(b_owners[k], -1)
                same_numbering = same_numbering and number_in_a[k] in (-1, k)
        points_first(a, &i)
        points_first(b, &j)
        while True:
            if same_numbering and old_source == -1 and old_target == -1:
                points_skip_equal(&i, &j)
            # Both owners stay the same up to the nearer of the two next points. Both circles end at 2**64 - 1.
            last = min(points_at_hash(&i), points_at_hash(&j))
            source = points_at_owner(&i) if a.count else -1
            target = points_at_owner(&j) if b.count else -1
            if source >= 0 and target >= 0 and number_in_a[target] == source:
                source = target = -1
            if source != old_source or target != old_target:
                if old_source != -1 or old_target != -1:
                    moves.append(make_move(move_start, start, a_owners, b_owners, old_source, old_target))
                move_start = start
                old_source, old_target = source, target
            if last == UINT64_MAX:
                if source != -1 or target != -1:
                    moves.append(make_move(move_start, HASH_SPACE, a_owners, b_owners, source, target))
                return moves
            if points_at_hash(&i) == last:
                skip_hash(&i)
            if points_at_hash(&j) == last:
                skip_hash(&j)
            start = last + 1
    finally:
        PyMem_RawFree(number_in_a)


cdef object make_move(object start, object end, tuple a_owners, tuple b_owners, int32_t source, int32_t target):
    return Move(start, end, None if source < 0 else a_owners[source], None if target < 0 else b_owners[target])
