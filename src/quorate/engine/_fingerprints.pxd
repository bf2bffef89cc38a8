"""The fingerprint of a founding, by which nodes and clients tell apart two clusters with the same id.

It has some bits of two random values, and zeros for one that the node does not know. The *mark* of the first committed entry
exists from the first election on, but histories forget it after many terms. The *origin* is never forgotten, but it comes
with a later entry.

Hellos, welcomes and news have it in the field for the Raft group. node/cluster/split_brain_evidence.py reads it too.
"""

from libc.stdint cimport uint32_t, uint64_t


cdef inline uint32_t mark_part(uint64_t fingerprint) noexcept nogil:
    return <uint32_t>fingerprint >> 4  # the bits below are the flags of a hello


cdef inline uint32_t origin_part(uint64_t fingerprint) noexcept nogil:
    return <uint32_t>(fingerprint >> 32)


cdef inline uint64_t fingerprint_of(uint32_t origin, uint32_t mark) noexcept nogil:
    return (<uint64_t>origin << 32) | <uint32_t>(mark << 4)


cdef inline bint foundings_differ(uint64_t own, uint64_t other) noexcept nogil:
    """Return whether two fingerprints prove two foundings."""
    if origin_part(own) and origin_part(other):
        return origin_part(own) != origin_part(other)
    return mark_part(own) != 0 and mark_part(other) != 0 and mark_part(own) != mark_part(other)


cdef inline bint is_far_younger(uint64_t own, uint64_t other) noexcept nogil:
    """Return whether the other node's cluster has only just begun, while ours is too old to know its first mark."""
    return origin_part(own) != 0 and mark_part(own) == 0 and origin_part(other) == 0 and mark_part(other) != 0
