"""Backups of a running node: a client reads a snapshot of the store, one piece for each request.

The first request holds the current version of the store, so all pieces show the same revision while entries are applied. The
loop encodes each piece when it is asked for: that takes as long as a small range, and needs no disk. Rows that are replaced
meanwhile stay in memory, so a backup ends with its connection, or when its client stops asking. At worst, each backup holds a
whole copy of the store. A memory limit has room for only one, so under a limit, backups also end when they hold too much.
"""

cdef enum:
    BACKUP_PIECE_BYTES = 65536
    HOLDS_RESERVED = 4  # of TREE_HOLDS, for the node's own snapshots, which must always be able to begin

cdef uint64_t BACKUP_IDLE_US = 60000000


cdef uint64_t held_by_backups(Loop *loop) noexcept nogil:
    """Return how much memory is in use only for backups, or will be when the store is replaced."""
    cdef uint64_t held = 0, revision, counted_revision = <uint64_t>-1
    cdef size_t i
    for i in range(loop.clients.with_backup.size()):
        revision = loop.clients.with_backup[i].backup.version.revision
        if revision != counted_revision:
            held += forest_held_bytes(loop.store.trees, revision)
        counted_revision = revision
    if loop.snapshots.incoming == PROGRESS_ENDING:
        held += forest_bytes(loop.store.trees)
    return held


cdef void limit_backups(Loop *loop) noexcept nogil:
    """Under a memory limit, end the oldest backups while they hold too much. Once a turn.

    The limit has room for two full stores (node/memory.py). Backups get what the store and its snapshot leave of that.
    """
    cdef Snapshots *snapshots = loop.snapshots
    cdef uint64_t room = 8 * snapshots.growth_max  # that is a quarter of a full store
    cdef uint64_t used, held
    cdef Client *oldest
    if not room or loop.clients.with_backup.empty():
        return
    used = forest_bytes(loop.store.trees)
    if snapshots.own == PROGRESS_WORKING:
        used += forest_held_bytes(loop.store.trees, snapshots.held_revision)
    while not loop.clients.with_backup.empty():
        held = held_by_backups(loop)
        if held <= snapshots.growth_max or used + held <= room:
            return
        oldest = loop.clients.with_backup.front()
        end_backup(loop, oldest)
        oldest.backup_held_too_much = True


cdef int answer_backup(Loop *loop, Request *request, uint64_t offset) except -1 nogil:
    """Answer with the piece at an offset. Pieces are read in order from 0, and an empty one ends the backup."""
    cdef Client *client = <Client *>request.owner
    cdef sink *out = new_answer(loop)
    cdef uint64_t now = clock_microseconds()
    if request.callback != client_request_answered or client.closed:
        return refuse_query(loop, request, OUTCOME_REFUSED)
    if offset == 0:
        end_backup(loop, client)
        if forest_free_holds(loop.store.trees) <= HOLDS_RESERVED:
            return refuse_query(loop, request, OUTCOME_OVERLOADED)
        begin_backup(loop, client)
    if client.backup_held_too_much:
        return refuse_query(loop, request, OUTCOME_OVERLOADED)
    if client.backup == NULL or offset != client.backup.written:
        return refuse_query(loop, request, OUTCOME_REFUSED)
    set_timer(&loop.clients, &client.backup_due, now + BACKUP_IDLE_US, now)
    if sink_grow(out, BACKUP_PIECE_BYTES) == NULL:
        return refuse_for_memory(loop, request)
    out.length = <size_t>snapshot_read(client.backup, out.bytes, BACKUP_PIECE_BYTES)
    if out.length == 0:
        end_backup(loop, client)
    return answer_bytes(loop, request, out)
