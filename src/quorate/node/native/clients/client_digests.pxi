"""Digests of the store at a revision that a client chooses, so that it can compare the members.

The store keeps no old versions. So the client names a revision that is still to come, or the current one, and the loop holds the
version when it has applied exactly that entry. The rest is a backup whose pieces are hashed instead of sent, with the same
limits: stores with the same state have the same snapshot. The client repeats its request until the digest is complete.
"""

cdef enum:
    DIGEST_PIECES = 4  # hashed for one request


cdef int hold_for_digests(Loop *loop) except -1 nogil:
    """Hold the current version for the clients that wait for it, and find the next revision that one waits for."""
    cdef uint64_t applied = applied_revision(loop.store)
    cdef uint64_t now = clock_microseconds()
    cdef Client *client
    cdef size_t i
    loop.clients.digest_revision = 0
    for i in range(loop.clients.slots.size()):
        client = loop.clients.slots[i]
        if client == NULL or client.digest_state != DIGEST_WAITING:
            continue
        if client.digest_revision > applied:
            loop.clients.digest_revision = min(loop.clients.digest_revision or NEVER, client.digest_revision)
        elif client.digest_revision < applied or forest_free_holds(loop.store.trees) <= HOLDS_RESERVED:
            client.digest_state = DIGEST_MISSED
        else:
            begin_backup(loop, client)
            client.digest_state = DIGEST_HASHING
            set_timer(&loop.clients, &client.backup_due, now + BACKUP_IDLE_US, now)
    return 0


cdef int apply_and_hold(
    Loop *loop, uint64_t first, const entry *entries, size_t count, sink *results, vector[size_t] *ends
) except -1 nogil:
    """Do what store_apply_batch() does, and stop at each revision whose digest is wanted."""
    cdef vector[size_t] part_ends
    cdef size_t done = 0, part
    if loop.clients.digest_revision == 0 or loop.clients.digest_revision >= first + count + loop.store.revision_offset:
        return store_apply_batch(loop.store, first, entries, count, results, ends)
    ends.clear()
    hold_for_digests(loop)  # an installed snapshot may have skipped the revision
    while done < count:
        part = min(<uint64_t>(count - done), (loop.clients.digest_revision or NEVER) - applied_revision(loop.store))
        store_apply_batch(loop.store, first + done, entries + done, part, results, &part_ends)
        ends.insert(ends.end(), part_ends.begin(), part_ends.end())
        done += part
        hold_for_digests(loop)
    return 0


cdef int hash_pieces(Loop *loop, Client *client, uint8_t *piece) except -1 nogil:
    """Continue a digest. The hash of each piece is the seed of the next one."""
    cdef uint64_t now = clock_microseconds()
    cdef size_t length
    cdef int i
    set_timer(&loop.clients, &client.backup_due, now + BACKUP_IDLE_US, now)
    for i in range(DIGEST_PIECES):
        length = <size_t>snapshot_read(client.backup, piece, BACKUP_PIECE_BYTES)
        if length == 0:
            end_backup(loop, client)
            client.digest_state = DIGEST_COMPLETE
            break
        client.digest = xxh3_64(piece, length, client.digest)
    return 0


cdef int answer_digest(Loop *loop, Request *request, uint64_t revision) except -1 nogil:
    """Begin or continue the digest at a revision, and answer with its state."""
    cdef Client *client = <Client *>request.owner
    cdef sink *out = new_answer(loop)
    if request.callback != client_request_answered or client.closed:
        return refuse_query(loop, request, OUTCOME_REFUSED)
    if sink_grow(out, BACKUP_PIECE_BYTES) == NULL:
        return refuse_for_memory(loop, request)
    if client.digest_state == DIGEST_MISSED or client.digest_revision != revision:
        if client.backup == NULL and forest_free_holds(loop.store.trees) <= HOLDS_RESERVED:
            return refuse_query(loop, request, OUTCOME_OVERLOADED)
        end_backup(loop, client)
        client.digest_state = DIGEST_WAITING
        client.digest_revision = revision
        client.digest = 0
    if client.digest_state == DIGEST_WAITING:
        hold_for_digests(loop)
    if client.digest_state == DIGEST_HASHING:
        hash_pieces(loop, client, out.bytes)
    out.bytes[0] = client.digest_state
    store_le64(out.bytes + 1, client.digest)
    out.length = 9
    return answer_bytes(loop, request, out)
