"""Becoming a follower, which any part of the protocol may have to do. The roles are drawn in ``structs.hpp``."""

cdef int become_follower(Core *core, NativeUpdate *update, uint64_t term, uint64_t leader) except -1 nogil:
    """Follow ``leader`` (0: not known yet) in ``term``, which is the current term or a higher one."""
    if term > core.current_term:
        # Raft §5.1: a higher term replaces the current one, and this node has not voted in it. Only a new term clears the
        # vote: a candidate that steps down within its term and forgot its vote could vote a second time.
        core.current_term = term
        core.voted_for = 0
    if core.role == LEADER:
        # Another leader may already have committed newer writes, so the pending reads could return stale values.
        fail_pending_reads(core, update, LEADER_CHANGED)
        core.progress.clear()
        core.rounds.clear()
        core.confirmed_round = 0
        core.round = 0
        core.needs_round = False
        core.lease_until_us = 0
        core.transfer_target = 0
        core.uncommitted_bytes = 0
    if core.leader != leader:
        fail_forwarded_reads(core, update, LEADER_CHANGED, False)
    core.role = FOLLOWER
    core.leader = leader
    core.suspects_leader = False
    core.campaign_transfer = False
    core.votes.clear()
    reset_election_deadline(core)
    return 0


cdef int on_leader_contact(Core *core, NativeUpdate *update, uint64_t leader) except -1 nogil:
    """The leader of the current term sent a message, so this node follows it and waits a whole election timeout again."""
    cdef bint transfer_requested = core.campaign_transfer
    if core.role != FOLLOWER or core.leader != leader:
        become_follower(core, update, core.current_term, leader)
    core.last_leader_contact_us = core.now_us
    core.suspects_leader = False
    reset_election_deadline(core)
    if transfer_requested and core.now_us < core.transfer_campaign_until_us:
        # With leases, a requested campaign starts only when the promises to the leader have expired. Keep it.
        core.campaign_transfer = True
        core.election_deadline_us = core.now_us + core.settings.election_timeout_min_us
    return 0
