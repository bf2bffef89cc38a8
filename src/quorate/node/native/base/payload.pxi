"""Answers and frames about members: their kinds, and appending numbers and texts to them."""

# Bodies of REQUEST_MEMBERS. Only members send 2 to 8, and only the node's own process sends 33.
cdef enum:
    MEMBERS_LOCAL = 1     # the list as this node knows it, which may be old
    MEMBERS_VERSIONS = 2  # which store version does your program support?
    MEMBERS_ORIGIN = 3    # followed by the origin of the sender's cluster; never answered
    MEMBERS_NEEDS_5 = 4   # to the leader: a write needs store version 5
    MEMBERS_NEEDS_6 = 5   # or version 6
    MEMBERS_AGES = 6      # how long ago were the revisions written?
    MEMBERS_SPEED = 7     # how fast are your process, your disk and your links?
    MEMBERS_NEEDS_7 = 8   # like MEMBERS_NEEDS_5
    MEMBERS_BULLETIN = 32 # the bulletin; a message may follow
    MEMBERS_HINTS = 33    # followed by where members were found, each as u64 id, u8 + name, u8 + address


cdef inline int append_u8(string *out, uint8_t x) except -1 nogil:
    out.append(<const char *>&x, 1)
    return 0


cdef inline int append_u16(string *out, uint16_t x) except -1 nogil:
    cdef uint8_t[2] bytes
    store_le16(bytes, x)
    out.append(<const char *>bytes, 2)
    return 0


cdef inline int append_u32(string *out, uint32_t x) except -1 nogil:
    cdef uint8_t[4] bytes
    store_le32(bytes, x)
    out.append(<const char *>bytes, 4)
    return 0


cdef inline int append_u64(string *out, uint64_t x) except -1 nogil:
    cdef uint8_t[8] bytes
    store_le64(bytes, x)
    out.append(<const char *>bytes, 8)
    return 0


cdef inline int append_text(string *out, const string *text) except -1 nogil:
    """Append a u8 length, and the bytes."""
    append_u8(out, <uint8_t>text.size())
    out.append(text[0])
    return 0


cdef int endpoint_part(const string *endpoint, bint address, string *out) except -1 nogil:
    """Copy the name or the address of an endpoint (u8 + name, u8 + address); empty if it has none."""
    cdef size_t name, length
    out.clear()
    if endpoint == NULL or endpoint.size() < 2:
        return 0
    name = <uint8_t>endpoint[0][0]
    if endpoint.size() < name + 2:
        return 0
    if not address:
        out.assign(endpoint[0], 1, name)
        return 0
    length = <uint8_t>endpoint[0][name + 1]
    if endpoint.size() >= name + 2 + length:
        out.assign(endpoint[0], name + 2, length)
    return 0
