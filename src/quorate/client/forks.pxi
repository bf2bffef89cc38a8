"""What a forked child takes over from its parent's client: the cluster's id, and the members.

The nodes at the configured addresses may have been replaced long ago, and another cluster may answer there. The child
cannot take the loop's lock, which the thread may have held during the fork. So the thread keeps two copies, of which the
newer one is always complete.
"""


cdef int keep_for_children(ClientLoop *loop) except -1 nogil:
    cdef uint64_t unused = 1 - loop.newest_known
    cdef KnownCluster *known = &loop.known[unused]
    known.has_id = loop.cluster_known
    memcpy(known.id, loop.cluster, 16)
    known.fingerprint = loop.fingerprint
    known.members = loop.members
    atomic_store64(&loop.newest_known, unused)
    return 0


cdef int inherit_cluster(ClientLoop *loop, ClientLoop *parent) except -1 nogil:
    """Begin with what the loop of the parent process knew at the fork. Call it before the thread starts."""
    cdef KnownCluster *known = &parent.known[parent.newest_known]
    cdef vector[KnownMember] no_members
    if not known.has_id or (loop.cluster_known and memcmp(loop.cluster, known.id, 16) != 0):
        return 0
    memcpy(loop.cluster, known.id, 16)
    loop.cluster_known = True
    loop.fingerprint = known.fingerprint
    loop.members = known.members  # without their term, so the first report of a node replaces them
    members_add_endpoints(loop, &no_members)
    return keep_for_children(loop)  # this process may fork again before the first turn
