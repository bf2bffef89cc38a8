"""Processes of this machine that hold sessions. When one exits, its sessions end at once, wherever the leader is.

The hello of a client names its process, and so does the hello of a member. The system reports an exit through a descriptor,
where it has such descriptors. The sessions of a client are bound to its process when it opens and renews them. Sessions that
were opened in the process of a member have the mark of that process, because a leader cannot tell which renewals are the
member's own.

The end of a connection proves nothing. A process that has exited is kept for a while, for sessions that its last requests open.
Nothing here proposes anything: session_expiry.pxi ends the sessions that this file names.
"""

cdef enum:
    PROCESSES_MAX = 1024  # watched at the same time

ctypedef ordered_set[uint64_t].iterator id_iterator
ctypedef unordered_map[uint64_t, uint32_t].iterator owner_iterator

cdef uint64_t ORPHAN_RETRY_US = 250000
cdef uint64_t EXITED_PROCESS_US = 60000000  # how long an exited process is kept: longer than any of its requests waits


def own_birth():
    """Return the birth of this process, which a client sends in its hello beside its process id. 0: not known here."""
    return process_birth(<uint32_t>getpid())


cdef inline uint64_t mark_of_process(uint32_t number, uint64_t birth) noexcept nogil:
    """Return the mark in the sessions of a member's process, or 0 if its birth is not known.

    The birth alone does not identify a process, because all processes that start in the same clock tick share it.
    """
    return birth ^ number if birth else 0


cdef inline uint32_t process_handle(const Process *process, uint32_t slot) noexcept nogil:
    """Return a number for the slot and its generation."""
    return (process.generation << 12) | (slot + 1)


cdef Process *find_process(Loop *loop, uint32_t handle, uint32_t *slot) noexcept nogil:
    """Return the process with this handle, and its slot; or NULL."""
    cdef Processes *processes = &loop.processes
    slot[0] = (handle & 0xFFF) - 1
    if handle == 0 or slot[0] >= processes.slots.size():
        return NULL
    if not processes.slots[slot[0]].used or process_handle(&processes.slots[slot[0]], slot[0]) != handle:
        return NULL
    return &processes.slots[slot[0]]


# Forgetting


cdef void stop_watching(Loop *loop, Process *process) noexcept nogil:
    cdef int fd = process.fd
    if fd >= 0:
        poller_remove(loop.poll, fd)
        process.fd = -1
        net_close(fd)


cdef int forget_process(Loop *loop, Process *process) except -1 nogil:
    stop_watching(loop, process)
    if process.exited:
        loop.processes.exited -= 1
    else:
        loop.processes.watched -= 1
    process.used = process.exited = process.has_member = False
    process.sessions.clear()
    return 0


cdef int forget_if_unused(Loop *loop, uint32_t slot) except -1 nogil:
    """Stop watching a process that has neither connections nor sessions."""
    cdef Process *process = &loop.processes.slots[slot]
    if process.used and not process.exited and not process.has_member and process.connections == 0 and process.sessions.empty():
        return forget_process(loop, process)
    return 0


cdef int session_removed(Loop *loop, uint64_t session) except -1 nogil:
    """The store has removed this session."""
    cdef Processes *processes = &loop.processes
    cdef owner_iterator position = processes.owners.find(session)
    cdef uint32_t slot
    if position == processes.owners.end():
        return 0
    slot = dereference(position).second
    processes.slots[slot].sessions.erase(session)
    processes.owners.erase(position)
    return forget_if_unused(loop, slot)


cdef int forget_removed_sessions(Loop *loop) except -1 nogil:
    """Check all sessions: a snapshot may have replaced the store without saying which ones are gone."""
    cdef Processes *processes = &loop.processes
    cdef owner_iterator at = processes.owners.begin()
    cdef uint64_t session
    while at != processes.owners.end():
        session = dereference(at).first
        postincrement(at)
        if session_of(loop.store, session) == NULL:
            session_removed(loop, session)
    return 0


cdef int forget_exited_processes(Loop *loop, uint64_t now) except -1 nogil:
    """Forget processes that exited long ago."""
    cdef Processes *processes = &loop.processes
    cdef size_t i
    for i in range(processes.slots.size()):
        if processes.slots[i].used and processes.slots[i].exited and processes.slots[i].forget_at <= now:
            forget_process(loop, &processes.slots[i])
    return 0


cdef inline void retry_orphans(Processes *processes) noexcept nogil:
    """Have the end of orphaned sessions proposed again at once."""
    processes.next_check = 0


cdef void close_processes(Loop *loop) noexcept nogil:
    """Close all descriptors. Before the poller is freed."""
    cdef Processes *processes = &loop.processes
    cdef size_t i
    for i in range(processes.slots.size()):
        if processes.slots[i].fd >= 0:
            net_close(processes.slots[i].fd)


# Watching


cdef uint32_t watch_process(Loop *loop, int socket, uint32_t number, uint64_t birth) except? 0xFFFFFFFF nogil:
    """Watch the process of a connection. Return its handle, or 0 if it cannot be watched or is on another machine.

    Each call counts a connection, which release_process() ends. Requests with this handle bind their sessions to the process.
    """
    cdef Processes *processes = &loop.processes
    cdef Process *process
    cdef size_t i, slot = processes.slots.size()
    cdef int fd
    if number == 0 or birth == 0 or number == <uint32_t>getpid() or not process_nearby(socket, number):
        return 0
    for i in range(processes.slots.size()):
        process = &processes.slots[i]
        if not process.used:
            slot = min(slot, i)
        elif process.number == number and process.birth == birth and not process.exited:
            process.connections += 1
            return process_handle(process, <uint32_t>i)
    if slot >= PROCESSES_MAX:
        # There may be room after this, for the next connection.
        forget_removed_sessions(loop)
        return 0
    fd = process_watch(number, birth)
    if fd < 0:
        return 0
    if slot == processes.slots.size():
        processes.slots.resize(slot + 1)
        processes.slots[slot].fd = -1
    process = &processes.slots[slot]
    process.generation += 1
    if poller_add(loop.poll, fd, POLLER_READ, (<uint64_t>process_handle(process, <uint32_t>slot) << 32) | TOKEN_PROCESS):
        net_close(fd)
        return 0
    process.used = True
    process.exited = process.has_member = False
    process.fd = fd
    process.number = number
    process.birth = birth
    process.connections = 1
    processes.watched += 1
    process.sessions.clear()
    return process_handle(process, <uint32_t>slot)


cdef int watch_member_processes(Loop *loop) except -1 nogil:
    """Watch the processes that members named in their hellos, until they exit."""
    cdef size_t i
    cdef uint32_t slot, handle
    cdef PeerProcess *member
    cdef Connection *connection
    cdef Process *process
    for i in range(loop.peers.processes.size()):
        member = &loop.peers.processes[i]
        connection = &loop.peers.connections[member.slot]
        if connection.generation != member.generation or connection.fd < 0:
            continue
        handle = watch_process(loop, connection.fd, member.process, member.started)
        process = find_process(loop, handle, &slot)
        if process != NULL:
            process.has_member = True
            process.connections -= 1
    loop.peers.processes.clear()
    return 0


cdef inline uint64_t mark_of_session(const Session *session) noexcept nogil:
    """Return the mark of the process that opened a session, if that was the process of a member."""
    return load_le64(session.nonce + 8)


cdef int session_added(Loop *loop, uint64_t session) except -1 nogil:
    """There is a new session. Its process may have exited already, if its last request came late."""
    cdef Processes *processes = &loop.processes
    cdef Process *process
    cdef Session *stored
    cdef size_t i
    if processes.exited == 0:
        return 0
    stored = session_of(loop.store, session)
    for i in range(processes.slots.size()):
        process = &processes.slots[i]
        if stored == NULL or not (process.exited and process.has_member):
            continue
        if mark_of_session(stored) == mark_of_process(process.number, process.birth):
            processes.orphans.insert(session)
            processes.next_check = 0
    return 0


cdef int orphan_marked_sessions(Loop *loop, uint64_t mark) except -1 nogil:
    """End all sessions that were opened in the process with this mark."""
    cdef StoreState *store = loop.store
    cdef session_iterator at = store.sessions.begin()
    while at != store.sessions.end():
        if mark_of_session(dereference(at).second) == mark:
            loop.processes.orphans.insert(dereference(at).first)
        postincrement(at)
    return 0


cdef int release_process(Loop *loop, uint32_t handle) except -1 nogil:
    """A connection of the process has ended. That alone ends no session."""
    cdef uint32_t slot
    cdef Process *process = find_process(loop, handle, &slot)
    if process == NULL or process.connections == 0:
        return 0
    process.connections -= 1
    return forget_if_unused(loop, slot)


cdef int bind_session(Loop *loop, uint32_t handle, uint64_t session) except -1 nogil:
    """Bind a session to the process that opened or renewed it."""
    cdef Processes *processes = &loop.processes
    cdef uint32_t slot
    cdef Process *process = find_process(loop, handle, &slot)
    cdef owner_iterator position
    if process == NULL or session_of(loop.store, session) == NULL:
        return 0
    if process.exited:
        processes.orphans.insert(session)
        processes.next_check = 0
        return 0
    position = processes.owners.find(session)
    if position != processes.owners.end():
        if dereference(position).second == slot:
            return 0
        processes.slots[dereference(position).second].sessions.erase(session)
        forget_if_unused(loop, dereference(position).second)
    processes.owners[session] = slot
    process.sessions.insert(session)
    return 0


# Exits


cdef int process_exited(Loop *loop, uint64_t token) except -1 nogil:
    """Process an event of a TOKEN_PROCESS: a process has exited, so its sessions end."""
    cdef Processes *processes = &loop.processes
    cdef uint32_t slot
    cdef Process *process = find_process(loop, <uint32_t>(token >> 32), &slot)
    cdef id_iterator at
    if process == NULL or process.exited:
        return 0
    stop_watching(loop, process)
    process.exited = True
    process.forget_at = clock_microseconds() + EXITED_PROCESS_US
    processes.exited += 1
    processes.watched -= 1
    processes.exits += 1
    at = process.sessions.begin()
    while at != process.sessions.end():
        processes.orphans.insert(dereference(at))
        processes.owners.erase(dereference(at))
        postincrement(at)
    process.sessions.clear()
    if process.has_member:
        orphan_marked_sessions(loop, mark_of_process(process.number, process.birth))
    processes.next_check = 0
    return 0


cdef int add_exited_member(Loop *loop, uint32_t number, uint64_t birth) except -1 nogil:
    """End the sessions of the process that ran this node before. node/predecessor.py has the proof of its exit."""
    cdef Processes *processes = &loop.processes
    cdef Process *process
    if birth == 0 or process_birth(number) == birth:
        return 0  # it lives, so its record was restored from a backup, or could not be removed
    processes.slots.resize(processes.slots.size() + 1)
    process = &processes.slots.back()
    process.used = process.exited = process.has_member = True
    process.fd = -1
    process.number = number
    process.birth = birth
    process.forget_at = clock_microseconds() + EXITED_PROCESS_US
    processes.exited += 1
    return orphan_marked_sessions(loop, mark_of_process(number, birth))


cdef int orphaned_sessions(Loop *loop, uint64_t now, size_t most, vector[uint64_t] *sessions) except -1 nogil:
    """Return up to `most` sessions whose process has exited; none if they were returned a moment ago."""
    cdef Processes *processes = &loop.processes
    cdef id_iterator at = processes.orphans.begin()
    if now < processes.next_check:
        return 0
    processes.next_check = now + ORPHAN_RETRY_US
    while at != processes.orphans.end() and sessions.size() < most:
        if session_of(loop.store, dereference(at)) == NULL:
            processes.orphans.erase(postincrement(at))
            continue
        sessions.push_back(dereference(at))
        postincrement(at)
    return 0
