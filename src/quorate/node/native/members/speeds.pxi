"""Measures how fast the voters are, for node/cluster/slow_leader.py, which decides whether the leader hands over.

Nothing is sent until the leader's own commits, syncs or probes are slow. Then it asks the other voters for their reports with each
probe (latency.pxi). A voter that the leader asks begins to ask the others too, so that each one knows its round trips. A report
describes the voter's last round of ROUND_US. At the end of its own round, the leader leaves the reports for Python.

The question is a REQUEST_MEMBERS whose id is the time, so nothing waits for the answer. docs/internals/formats.md describes the
report.
"""

cdef enum:
    ROUND_US = 400000
    ROUNDS_KEPT = 16
    SUSPECT_US = 10000      # a leader that takes so long for anything begins to ask; GAIN_MIN in slow_leader.py
    ASKING_US = 1500000     # it goes on for so long after the last such time
    REPORT_BYTES_MAX = 4096

cdef uint64_t SPEED_ID = <uint64_t>1 << 63  # set in the id of a question; new_id() never gets there


cdef void read_totals(Loop *loop, uint64_t now, SpeedTotals *out) noexcept nogil:
    out.at = now
    out.commits = Times(loop.latency.commits.total, loop.latency.commits.sum)
    out.lateness = Times(loop.latency.lateness.total, loop.latency.lateness.sum)
    pthread_mutex_lock(&loop.disk.wal.lock)
    out.syncs = Times(loop.disk.wal.sync_times_us.total, loop.disk.wal.sync_times_us.sum)
    pthread_mutex_unlock(&loop.disk.wal.lock)
    out.bytes_sent = loop.peers.counters[<int>COUNT_BYTES_SENT]
    out.commit_index = loop.core.commit_index


cdef inline uint64_t mean_between(Times before, Times after) noexcept nogil:
    return (after.sum - before.sum) // (after.count - before.count) if after.count > before.count else 0


cdef uint64_t thread_microseconds() noexcept nogil:
    """Return the processor time of this thread."""
    cdef timespec used
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &used)
    return <uint64_t>used.tv_sec * 1000000 + <uint64_t>used.tv_nsec // 1000


cdef int write_report(Loop *loop, const SpeedTotals *totals) except -1 nogil:
    """Describe the round that has just ended."""
    cdef Speeds *speeds = &loop.speeds
    cdef string *out = &speeds.report
    cdef pair[uint64_t, uint64_t] trip
    cdef uint64_t moves, moved_at
    pthread_mutex_lock(&loop.shared.lock)
    moves = speeds.moves
    moved_at = speeds.moved_at
    pthread_mutex_unlock(&loop.shared.lock)
    out.assign(SPEED_MARK, 4)
    append_u64(out, mean_between(speeds.round.lateness, totals.lateness))
    append_u64(out, mean_between(speeds.round.syncs, totals.syncs))
    append_u8(out, not loop.disk.wal.memory)
    append_u8(out, not (loop.core.disk_full or loop.disk.lost or loop.core.log_full))
    append_u8(out, <uint8_t>moves)
    append_u64(out, max(totals.at, moved_at) - moved_at if moves else 0)
    append_u8(out, <uint8_t>speeds.trips.size())
    for trip in speeds.trips:
        append_u64(out, trip.first)
        append_u64(out, trip.second)
    return 0


cdef int append_voter(string *out, uint64_t id, bint keeps_up, const string *report) except -1 nogil:
    append_u64(out, id)
    append_u8(out, keeps_up)
    append_u16(out, <uint16_t>report.size())
    out.append(report[0])
    return 0


cdef int leave_round(Loop *loop, const SpeedTotals *totals, uint64_t busy_us) except -1 nogil:
    """Leave a round for Python: its length and load, and the report of each voter, beginning with this leader's."""
    cdef Speeds *speeds = &loop.speeds
    cdef Configuration *members = &loop.core.log.configurations.back().second
    cdef ordered_map[uint64_t, Progress].iterator at = loop.core.progress.begin()
    cdef uint64_t id
    cdef string out
    append_u64(&out, loop.raft.term)
    append_u64(&out, totals.at)
    append_u64(&out, totals.at - speeds.round.at)
    append_u64(&out, busy_us)
    append_u64(&out, totals.bytes_sent - speeds.round.bytes_sent)
    append_voter(&out, loop.core.id, True, &speeds.report)
    while at != loop.core.progress.end():
        id = dereference(at).first
        if id != loop.core.id and contains(&members.incoming, id):
            append_voter(&out, id, dereference(at).second.match_index >= speeds.round.commit_index, &speeds.reports[id])
        preincrement(at)
    pthread_mutex_lock(&loop.shared.lock)
    if speeds.rounds.size() == ROUNDS_KEPT:
        speeds.rounds.pop_front()
    speeds.rounds.push_back(out)
    pthread_mutex_unlock(&loop.shared.lock)
    return 0


cdef int next_round(Loop *loop, const SpeedTotals *totals) except -1 nogil:
    """End the current round, if there is one, and begin another."""
    cdef Speeds *speeds = &loop.speeds
    cdef uint64_t busy = thread_microseconds()
    if speeds.round_end:
        write_report(loop, totals)
        if loop.raft.role == LEADER:
            leave_round(loop, totals, busy - min(busy, speeds.busy_before))
    # A late probe shortens the next round, so that a throttled leader needs no longer for its decision.
    speeds.round_end = (speeds.round_end if totals.at < speeds.round_end + ROUND_US // 2 else totals.at) + ROUND_US
    speeds.round = totals[0]
    speeds.busy_before = busy
    speeds.trips.clear()
    speeds.reports.clear()
    return 0


cdef int ask_voters(Loop *loop, uint64_t now) except -1 nogil:
    cdef Configuration *members = &loop.core.log.configurations.back().second
    cdef string payload
    cdef size_t i
    append_u64(&payload, SPEED_ID | now)
    append_u32(&payload, ROUND_US // 1000)
    append_u8(&payload, REQUEST_MEMBERS)
    append_u8(&payload, MEMBERS_SPEED)
    for i in range(loop.peers.known.size()):
        if contains(&members.incoming, loop.peers.known[i].id):
            send_frame(&loop.peers, loop.peers.known[i].id, KIND_ASK, <const uint8_t *>payload.data(), payload.size())
    return 0


cdef int speeds_tick(Loop *loop, uint64_t now) except -1 nogil:
    """Run the probe if it is due, and measure if the leader is slow. Once a turn."""
    cdef Speeds *speeds = &loop.speeds
    cdef SpeedTotals totals
    if now < loop.latency.probe_at:
        return 0
    time_probe(loop, now, now < speeds.asking_until)
    read_totals(loop, now, &totals)
    if speeds.is_enabled and loop.raft.role == LEADER and not loop.peers.known.empty() and SUSPECT_US <= max(
        mean_between(speeds.probed.commits, totals.commits),
        mean_between(speeds.probed.syncs, totals.syncs),
        mean_between(speeds.probed.lateness, totals.lateness),
    ):
        speeds.asking_until = now + ASKING_US
    speeds.probed = totals
    if now >= speeds.asking_until:
        speeds.round_end = 0
        speeds.report.clear()
        return 0
    if now >= speeds.round_end:
        next_round(loop, &totals)
    return ask_voters(loop, now)


cdef int receive_speed_frame(Loop *loop, uint64_t peer, uint8_t kind, const uint8_t *at, size_t length) except -1 nogil:
    """Answer a question about this node's speed, or take the answer to one. Return 0 for any other frame."""
    cdef Speeds *speeds = &loop.speeds
    cdef uint64_t now, trip
    cdef string payload
    if kind == KIND_ASK and length == 14 and at[12] == REQUEST_MEMBERS and at[13] == MEMBERS_SPEED:
        now = clock_microseconds()
        if peer == loop.raft.leader:
            speeds.asking_until = now + ASKING_US
            hasten_probe(loop, now)
        payload.assign(<const char *>at, 8)
        append_u8(&payload, OUTCOME_DONE)
        payload.append(24, <char>0)  # index, term and leader
        payload.append(speeds.report)
        send_frame(&loop.peers, peer, KIND_ANSWER, <const uint8_t *>payload.data(), payload.size())
        return 1
    if kind != KIND_ANSWER or length < 33 or not load_le64(at) & SPEED_ID:
        return 0
    now = clock_microseconds()
    if speeds.round_end and load_le64(at) - SPEED_ID <= now and length <= REPORT_BYTES_MAX:
        # The shortest trip of a round is that of the link: the others have also waited for a process, or behind entries.
        trip = now - (load_le64(at) - SPEED_ID)
        if not speeds.trips.count(peer) or trip < speeds.trips[peer]:
            speeds.trips[peer] = trip
        speeds.reports[peer].assign(<const char *>at + 33, length - 33)
    return 1


cdef list take_rounds(Loop *loop):
    """From any thread: return the rounds that have ended since the last call."""
    cdef deque[string] rounds
    cdef size_t i
    pthread_mutex_lock(&loop.shared.lock)
    rounds.swap(loop.speeds.rounds)
    pthread_mutex_unlock(&loop.shared.lock)
    return [rounds[i].data()[:rounds[i].size()] for i in range(rounds.size())]


cdef void note_move(Loop *loop, uint8_t moves) noexcept nogil:
    """From any thread: this leader begins to hand over. Its reports tell the next leaders, so that they back off."""
    pthread_mutex_lock(&loop.shared.lock)
    loop.speeds.moves = moves
    loop.speeds.moved_at = clock_microseconds()
    pthread_mutex_unlock(&loop.shared.lock)


cdef void count_hand_over(Loop *loop, uint8_t cause) noexcept nogil:
    """From any thread: count a completed move. `cause` is an index of cause_names."""
    pthread_mutex_lock(&loop.shared.lock)
    loop.speeds.hand_overs[cause] += 1
    pthread_mutex_unlock(&loop.shared.lock)
