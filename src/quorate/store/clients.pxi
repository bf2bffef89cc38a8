"""Clients: how much of the store each one uses, so that none takes what the others need. Part of store version 3.

A client is the part before the first ``@`` of a session's label. In a cluster with a secret, this is the name of the grant,
because the nodes refuse other labels (csrc/rights.h). A session with another label is a client of its own: it has the limits of
a session. The label is used because nothing else in the log stays the same when a service restarts.

A key counts for the client that wrote it last, also after the end of its session. A row of KEYS has no room for a name, so each
client has a number as long as it has a session or a key. The rows of SESSIONS have this number too. Everything else here is
counted from the rows. Counting keys by prefix would be no simpler, and several grants may share a prefix. A client with a grant
must write within a session, so that the writer is always known.

    CLIENTS  u16 number -> name
"""

cdef enum:
    CLIENTS_MAX = 0xFFFF  # what is beyond them does not count for any client


cdef uint32_t client_name_length(const uint8_t *label, uint32_t length) noexcept nogil:
    """Return the length of the client's name in a label, or 0 if the label has none."""
    cdef const void *at = memchr(label, c"@", length)
    return <uint32_t> (<const uint8_t *> at - label) if at != NULL else 0


cdef Client *client_of_label(StoreState *store, const uint8_t *label, uint32_t length) noexcept nogil:
    cdef string name
    cdef uint32_t name_length = client_name_length(label, length)
    if name_length == 0 or store.client_names.empty():
        return NULL
    name.assign(<const char *> label, name_length)
    position = store.client_names.find(name)
    if position == store.client_names.end():
        return NULL
    return store.clients[0][dereference(position).second]


cdef inline Client *client_of_number(StoreState *store, uint32_t number) noexcept nogil:
    if number >= store.clients.size():
        return NULL
    return store.clients[0][number]


cdef Client *client_add(StoreState *store, uint32_t number, const uint8_t *name, uint32_t length) except NULL nogil:
    cdef string text
    cdef Client *client = <Client *> calloc(1, sizeof(Client))
    if client == NULL:
        no_memory()
    client.number = <uint16_t> number
    client.name_length = <uint8_t> length
    memcpy(client.name, name, length)
    text.assign(<const char *> name, length)
    if store.clients.size() <= number:
        store.clients.resize(number + 1, NULL)
    store.clients[0][number] = client
    store.client_names[0][text] = client.number
    while store.first_free < store.clients.size() and store.clients[0][store.first_free] != NULL:
        store.first_free += 1
    return client


cdef int client_forget(StoreState *store, Client *client) except -1 nogil:
    cdef uint8_t key[2]
    cdef string name
    key[0] = <uint8_t> (client.number >> 8)
    key[1] = <uint8_t> client.number
    row_remove(store, CLIENTS, key, 2)
    name.assign(<const char *> client.name, client.name_length)
    store.client_names.erase(name)
    store.clients[0][client.number] = NULL
    store.first_free = min(store.first_free, <uint32_t> client.number)
    free(client)
    return 0


cdef void add_session_to(Client *client, Session *session) noexcept nogil:
    session.client = client
    client.sessions += 1
    client.permits += session.permits
    client.bytes += session.value_bytes


cdef int client_join(StoreState *store, Session *session, Client *client) except -1 nogil:
    cdef uint8_t key[2]
    cdef uint32_t number = store.first_free
    cdef uint32_t length
    if client == NULL:
        length = client_name_length(session.label, session.label_length)
        if length == 0 or number > CLIENTS_MAX:
            return 0
        client = client_add(store, number, session.label, length)
        key[0] = <uint8_t> (number >> 8)
        key[1] = <uint8_t> number
        row_put(store, CLIENTS, key, 2, session.label, length)
    add_session_to(client, session)
    return 0


cdef int client_leave(StoreState *store, Session *session) except -1 nogil:
    cdef Client *client = session.client
    if client == NULL:
        return 0
    session.client = NULL
    client.sessions -= 1
    return client_forget(store, client) if client.sessions == 0 and client.bytes == 0 else 0


cdef int clients_begin(StoreState *store) except -1 nogil:
    cdef tree_cursor cursor
    cdef vector[uint64_t] ids
    cdef Session *session
    cdef size_t i
    # In the order of the rows, so that the numbers are the same on every node.
    tree_seek(&cursor, forest_root(store.trees, SESSIONS), b"", 0)
    while tree_at(&cursor) != NULL:
        ids.push_back(load_be64(item_key(tree_at(&cursor))))
        tree_next(&cursor)
    for i in range(ids.size()):
        session = session_of(store, ids[i])
        client_join(store, session, client_of_label(store, session.label, session.label_length))
        session_save(store, session)
    return 0


cdef int client_restore(StoreState *store, const item *row) except -1 nogil:
    cdef uint32_t number = (<uint32_t> item_key(row)[0] << 8) | item_key(row)[1]
    cdef string name
    name.assign(<const char *> item_value(row), row.value_length)
    if number == 0 or memchr(item_value(row), c"@", row.value_length) != NULL or store.client_names.count(name):
        return 0
    client_add(store, number, item_value(row), row.value_length)
    return 1


cdef int write_largest_clients(StoreState *store, uint32_t most, sink *out) except? -1 nogil:
    cdef vector[pair[double, uint32_t]] ranking  # minus the used part of a limit, and the client's number
    cdef pair[double, uint32_t] place
    cdef Client *client
    cdef size_t i
    for i in range(store.clients.size()):
        client = store.clients[0][i]
        if client != NULL:
            place.first = -max(
                <double> client.sessions / store.limits[<int> LIMIT_CLIENT_SESSIONS],
                max(
                    <double> client.permits / store.limits[<int> LIMIT_CLIENT_PERMITS],
                    <double> client.bytes / store.limits[<int> LIMIT_CLIENT_BYTES],
                ),
            )
            place.second = client.number
            ranking.push_back(place)
    most = min(most, <uint32_t> ranking.size())
    partial_sort(ranking.begin(), ranking.begin() + most, ranking.end())
    if sink_u64(out, applied_revision(store)) < 0 or sink_u32(out, most) < 0:
        return -1
    for i in range(most):
        client = store.clients[0][ranking[i].second]
        if (
            sink_u16(out, client.name_length) < 0 or sink_put(out, client.name, client.name_length) < 0
            or sink_u64(out, client.sessions) < 0 or sink_u64(out, client.permits) < 0 or sink_u64(out, client.bytes) < 0
        ):
            return -1
    return 0
