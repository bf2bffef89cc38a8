"""Preference lists that are long or spread over zones. Ring.nodes builds the short ones inline."""

cdef Py_ssize_t nodes_up_to(const uint32_t *sizes, Py_ssize_t zones, Py_ssize_t per_zone) noexcept nogil:
    """Return the number of nodes if at most `per_zone` are taken from each zone."""
    cdef Py_ssize_t i, total = 0
    for i in range(zones):
        total += min(<Py_ssize_t>sizes[i], per_zone)
    return total


cdef tuple first_distinct(points_cursor *cursor, Py_ssize_t n, tuple owners):
    """Return the first n distinct nodes from the cursor on."""
    cdef Py_ssize_t found_count = 0
    cdef uint16_t owner
    cdef list names = []
    cdef uint8_t *seen = <uint8_t *>PyMem_RawCalloc(PyTuple_GET_SIZE(owners), 1)
    if seen == NULL:
        raise MemoryError()
    try:
        while found_count < n:
            owner = points_at_owner(cursor)
            if not seen[owner]:
                seen[owner] = True
                names.append(<object>PyTuple_GET_ITEM(owners, owner))
                found_count += 1
            points_turn(cursor)
    finally:
        PyMem_RawFree(seen)
    return tuple(names)


cdef tuple spread(points_cursor *cursor, Py_ssize_t n, tuple owners, const uint16_t *ranks, const node_state *nodes,
                  Py_ssize_t count, Py_ssize_t zones):
    """Return the first n nodes, ordered by how many nodes of their zone precede them, and then by position."""
    cdef Py_ssize_t i, low = 0, high = n, middle, rank, room, found_count = 0, size = PyTuple_GET_SIZE(owners)
    cdef uint16_t owner
    cdef uint32_t zone
    cdef list picked = []
    cdef uint32_t *sizes = <uint32_t *>PyMem_RawCalloc(2 * zones * sizeof(uint32_t) + size, 1)
    cdef uint32_t *visited = sizes + zones
    cdef uint8_t *seen = <uint8_t *>(visited + zones)
    if sizes == NULL:
        raise MemoryError()
    try:
        for i in range(count):
            sizes[nodes[i].zone] += 1
        # Find the highest rank that is needed, `low`. The result has all nodes of lower ranks, and `room` nodes of this
        # rank.
        while low < high:
            middle = (low + high) // 2
            if nodes_up_to(sizes, zones, middle + 1) >= n:
                high = middle
            else:
                low = middle + 1
        room = n - nodes_up_to(sizes, zones, low)
        while found_count < n:
            owner = points_at_owner(cursor)
            if not seen[owner]:
                seen[owner] = True
                zone = nodes[ranks[owner]].zone
                rank = visited[zone]
                visited[zone] += 1
                if rank < low or (rank == low and room):
                    room -= rank == low
                    picked.append((rank, found_count, <object>PyTuple_GET_ITEM(owners, owner)))
                    found_count += 1
            points_turn(cursor)
    finally:
        PyMem_RawFree(sizes)
    picked.sort()
    return tuple([name for _, _, name in picked])
