"""Moves: a part of a transaction that takes the first keys of some prefixes, so that competing consumers never conflict.

A *route* has a source prefix, a target prefix and a marker. The keys of all sources are merged by the rest of their names. Each of
the first ones gets the target in place of the source, and the stamp before its value. It then has neither a session nor a time to
live, and replaces a key of that name. Afterwards, the marker of each empty source is deleted. So writers that put the marker with
each key keep an exact list of the sources that have keys.

Moves are the last operations of their branch, and see what it has written. They cannot be checked before that, so a move is never
refused: it ends early at a key that would exceed a limit.
"""

cdef struct MovedKey:
    item *row
    uint32_t route


cdef const item *key_with_prefix(StoreState *store, view prefix, const item *previous) noexcept nogil:
    """Return the first key with a prefix, or the one after `previous`, or NULL."""
    cdef tree_cursor cursor
    cdef const item *row
    if previous == NULL:
        tree_seek(&cursor, forest_root(store.trees, KEYS), prefix.bytes, prefix.length)
    else:
        tree_seek(&cursor, forest_root(store.trees, KEYS), item_key(previous), previous.key_length)
        tree_next(&cursor)
    row = tree_at(&cursor)
    if row == NULL or row.key_length < prefix.length or tree_compare(item_key(row), prefix.length, prefix.bytes, prefix.length):
        return NULL
    return row


cdef uint32_t choose_keys(
    StoreState *store, const move_route *routes, uint32_t route_count, uint64_t most, MovedKey *chosen
) noexcept nogil:
    """Retain the first keys of the merged sources, and return their number. Of equal names, the earlier route's comes first."""
    cdef const item *heads[MOVE_ROUTES_MAX]
    cdef uint32_t count, i, first, skip, first_skip = 0
    for i in range(route_count):
        heads[i] = key_with_prefix(store, routes[i].source, NULL)
    for count in range(<uint32_t> most):
        first = route_count
        for i in range(route_count):
            skip = routes[i].source.length
            if heads[i] != NULL and (first == route_count or tree_compare(
                item_key(heads[i]) + skip, heads[i].key_length - skip,
                item_key(heads[first]) + first_skip, heads[first].key_length - first_skip
            ) < 0):
                first = i
                first_skip = skip
        if first == route_count:
            return count
        chosen[count].row = item_retain(heads[first])
        chosen[count].route = first
        heads[first] = key_with_prefix(store, routes[first].source, heads[first])
    return <uint32_t> most


cdef uint32_t check_move(
    StoreState *store, const command *cmd, const item *row, uint32_t key_length, uint32_t stamp_length
) noexcept nogil:
    """Return the limit that moving one key would exceed, or 0. A key that it replaces is not subtracted."""
    cdef Growth growth
    cdef uint64_t value_length = <uint64_t> stamp_length + row.value_length
    cdef uint64_t cost = ROW_COST + key_length + value_length
    cdef uint64_t before = key_cost(row)
    growth.reserve = cmd.flags & COMMAND_RESERVE
    if key_length > store.limits[<int> LIMIT_KEY_BYTES]:
        return LIMIT_KEY_BYTES
    if value_length > store.limits[<int> LIMIT_VALUE_BYTES]:
        return LIMIT_VALUE_BYTES
    if cost > before and forest_bytes(store.trees) + cost - before > size_limit(store, LIMIT_STORE_BYTES, &growth):
        return LIMIT_STORE_BYTES
    if store.client == NULL:
        return 0
    if row.client != store.client.number:
        before = 0
    if cost > before and store.client.bytes + cost - before > size_limit(store, LIMIT_CLIENT_BYTES, &growth):
        return LIMIT_CLIENT_BYTES
    return 0


cdef int move_key(StoreState *store, tree_place *at, const move_route *route, view stamp) except -1 nogil:
    """Move the key at a place, which the caller has retained, and write its new name and its old value to the result."""
    cdef uint8_t name[KEY_BYTES_MAX]
    cdef const item *row = at.found
    cdef size_t length = store.body.length
    cdef view key
    key.bytes = name
    key.length = route.target.length + row.key_length - route.source.length
    memcpy(name, route.target.bytes, route.target.length)
    memcpy(name + route.target.length, item_key(row) + route.source.length, row.key_length - route.source.length)
    delete_row(store, at, EVENT_DELETE)
    # The end of the result serves as room for the new value.
    if sink_put(&store.body, stamp.bytes, stamp.length) < 0 or sink_put(&store.body, item_value(row), row.value_length) < 0:
        no_memory()
    forest_seek(store.trees, KEYS, key.bytes, key.length, at)
    apply_put(store, at, key, store.body.bytes + length, stamp.length + row.value_length, 0, put_lifetime(0))
    store.body.length = length
    if (
        sink_u16(&store.body, <uint16_t> key.length) < 0 or sink_put(&store.body, key.bytes, key.length) < 0
        or sink_u32(&store.body, row.value_length) < 0 or sink_put(&store.body, item_value(row), row.value_length) < 0
    ):
        no_memory()
    return 0


cdef int execute_move(StoreState *store, const command *cmd, const command_part *part, uint64_t *deletes_left) except -1 nogil:
    """Write u8 whether keys are left, u8 the limit that has stopped the move or 0, u32 count, and each new key and old value."""
    cdef move_route routes[MOVE_ROUTES_MAX]
    cdef MovedKey chosen[MOVE_KEYS_MAX]
    cdef tree_place at
    cdef const move_route *route
    cdef item *row
    cdef size_t head = store.body.length
    cdef uint64_t result_limit = store.limits[<int> LIMIT_RESULT_BYTES]
    cdef uint32_t position = 0, route_count = 0, moved = 0, limit = 0, count, key_length, i
    if sink_u16(&store.body, 0) < 0 or sink_u32(&store.body, 0) < 0:
        no_memory()
    while command_route_next(part, &position, &routes[route_count]):
        route_count += 1
    count = choose_keys(store, routes, route_count, min(<uint64_t> part.limit, deletes_left[0]), chosen)
    for i in range(count):
        row = chosen[i].row
        route = &routes[chosen[i].route]
        key_length = route.target.length + row.key_length - route.source.length
        # The first key may exceed the size of a result, because it would otherwise block its source for good.
        if not limit and store.body.length + (key_length + row.value_length if moved else 0) > result_limit:
            limit = LIMIT_RESULT_BYTES
        if not limit:
            forest_seek(store.trees, KEYS, item_key(row), row.key_length, &at)
            if at.found == row:  # otherwise the routes overlap, and this move has changed the key already
                limit = check_move(store, cmd, row, key_length, part.value.length)
                if not limit:
                    move_key(store, &at, route, part.value)
                    moved += 1
        item_release(row)
    deletes_left[0] -= moved
    store.body.bytes[head + 1] = <uint8_t> limit
    store_le32(store.body.bytes + head + 2, moved)
    for i in range(route_count):
        if key_with_prefix(store, routes[i].source, NULL) != NULL:
            store.body.bytes[head] = 1
        elif routes[i].marker.length:
            forest_seek(store.trees, KEYS, routes[i].marker.bytes, routes[i].marker.length, &at)
            if at.found != NULL:
                delete_row(store, &at, EVENT_DELETE)
    return 0
