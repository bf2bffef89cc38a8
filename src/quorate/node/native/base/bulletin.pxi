"""The bulletin: a text that the node's Python code has posted, and the messages that callers have left for that code.

The loop serves the text and collects the messages, so a node answers while its program holds the GIL. It reads neither of them
(bulletin.py does).
"""

cdef enum:
    BULLETIN_MESSAGES_MAX = 256        # that wait for Python; further ones are dropped, and their senders repeat them
    BULLETIN_MESSAGE_BYTES_MAX = 1024

cdef const char *BULLETIN_MARK = b"QBUL"
cdef const char *BULLETIN_LABEL = b"bulletin" # in the hello of a caller that only reads the bulletin


cdef int answer_bulletin(Loop *loop, Request *request, const uint8_t *message, size_t length) except -1 nogil:
    """Answer with the posted text, and keep the caller's message, if it has one."""
    cdef string out
    cdef string copy
    if length > BULLETIN_MESSAGE_BYTES_MAX:
        return refuse_query(loop, request, OUTCOME_MALFORMED)
    copy.assign(<const char *>message, length)
    out.assign(BULLETIN_MARK, 4)
    pthread_mutex_lock(&loop.shared.lock)
    out.append(loop.bulletin.text)
    if length and loop.bulletin.messages.size() < BULLETIN_MESSAGES_MAX:
        loop.bulletin.messages.push_back(copy)
    pthread_mutex_unlock(&loop.shared.lock)
    answer_with(loop, request, OUTCOME_DONE, 0, buffer_from(out.data(), <uint32_t>out.size()))
    return 0


cdef string posted_refusal(Loop *loop) noexcept nogil:
    """Return why this node serves no clients, or nothing if it does."""
    cdef string words
    pthread_mutex_lock(&loop.shared.lock)
    words = loop.bulletin.refusal
    pthread_mutex_unlock(&loop.shared.lock)
    return words


cdef inline bint reads_bulletin(const client_hello *hello) noexcept nogil:
    return hello.label.length == strlen(BULLETIN_LABEL) and memcmp(hello.label.bytes, BULLETIN_LABEL, hello.label.length) == 0


cdef int post_bulletin(Loop *loop, string text, string refusal) except -1:
    """From any thread: replace the text and the refusal."""
    refusal.resize(min(refusal.size(), <size_t>255))  # its length is sent in one byte
    pthread_mutex_lock(&loop.shared.lock)
    loop.bulletin.text.swap(text)
    loop.bulletin.refusal.swap(refusal)
    pthread_mutex_unlock(&loop.shared.lock)
    return 0


cdef list take_bulletin_messages(Loop *loop):
    """From any thread: return the messages that have arrived since the last call."""
    cdef vector[string] messages
    cdef size_t i
    pthread_mutex_lock(&loop.shared.lock)
    messages.swap(loop.bulletin.messages)
    pthread_mutex_unlock(&loop.shared.lock)
    return [messages[i].data()[:messages[i].size()] for i in range(messages.size())]
