"""The output of a connection: the same for connections between members, of a node to its clients, and of a client to nodes.

Frames of one turn are collected in the buffer of a Stream, and stream_flush writes them with one system call. The owner of the
connection decides only what a failure or a lack of progress means.
"""


cdef int output_frame(vector[uint8_t] *out, uint8_t kind, const void *payload, size_t length) except -1 nogil:
    cdef size_t start = out.size()
    cdef frame_part part
    part.bytes = payload
    part.length = length
    out.resize(start + FRAME_HEADER + length)
    frame_encode(out.data() + start, kind, 0, &part, 1)
    if length:
        memcpy(out.data() + start + FRAME_HEADER, payload, length)
    return 0


cdef int64_t stream_flush(Stream *stream, poller *poll, bint reading, size_t retained_max) noexcept nogil:
    cdef vector[uint8_t] *out = &stream.out
    cdef vector[uint8_t] empty
    cdef int64_t count = 0
    if stream.sent < out.size():
        count = tls_write(stream.encryption, stream.fd, out.data() + stream.sent, out.size() - stream.sent)
    if count > 0:
        stream.sent += <size_t> count
    if stream.sent == out.size():
        out.clear()
        stream.sent = 0
        if out.capacity() > retained_max:
            out.swap(empty)
    elif stream.sent > out.size() // 2:
        out.erase(out.begin(), out.begin() + stream.sent)
        stream.sent = 0
    stream.blocked = count >= 0 and not out.empty()
    stream_watch(stream, poll, reading)
    return count


cdef void stream_watch(const Stream *stream, poller *poll, bint reading) noexcept nogil:
    cdef uint32_t interest = POLLER_READ if reading else 0
    # During a TLS handshake the other side is next. The poller would report a writable socket again and again.
    if stream.blocked and not tls_shaking(stream.encryption):
        interest |= POLLER_WRITE
    poller_change(poll, stream.fd, interest)
