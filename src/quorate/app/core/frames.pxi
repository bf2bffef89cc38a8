# The frames of a connection. core/records/wire.py describes the format.

cdef enum:
    PART_SIZE = 65536
    FRAME_BYTES_MAX = 2 * PART_SIZE + 16  # a message is added as long as the frame is not longer than a part
    GREETING_BYTES_MAX = 4096  # the longest message from a peer that is not authenticated yet
    # The first frame of a pass is short, and each further one twice as long, so that the peer works on one while this
    # process makes the next.
    FIRST_FRAME_MESSAGES = 32
    FRAME_MESSAGES_MAX = 128
    KEPT_FRAME_BYTES = 16384  # an idle connection does not keep the memory of a longer frame
    HEADER_BYTES = 4
    LIST_HEADER_BYTES = 5  # in MessagePack: 0xDD and the number of items

cdef uint32_t PART_FLAG = 1u << 31, LAST_FLAG = 1u << 30
cdef object ENCODE_MESSAGE = encode_message

PART_BYTES, PART, LAST = PART_SIZE, PART_FLAG, LAST_FLAG


cdef class BaseConnection:
    """Collects the messages of one pass of the event loop into frames, and splits received bytes into frames."""

    cdef public bint trusted  # whether the peer has greeted
    cdef public bint open
    cdef public bint has_heard  # set whenever bytes arrive
    cdef public bint is_congested  # whether too many bytes wait to be sent
    cdef public bint _flushing  # whether a call of _flush is certain to follow
    cdef public bint _paused
    cdef public object _transport
    cdef public bytes _rest  # the received part of an incomplete frame
    cdef public Py_ssize_t _long_bytes  # of long messages that wait
    cdef public Py_ssize_t _unsent_bytes  # that the budget counts as waiting to be sent
    cdef readonly object _loop
    cdef object received
    cdef object buffer
    cdef string frame  # the next one: room for its headers, and the encoded messages
    cdef Py_ssize_t messages, frame_messages  # how many it has, and how many it takes

    def __init__(self, received, buffer):
        self.received, self.buffer, self._loop = received, buffer, asyncio.get_running_loop()
        self._rest, self.frame_messages = b"", FIRST_FRAME_MESSAGES
        self.frame.resize(HEADER_BYTES + LIST_HEADER_BYTES)

    def send(self, message, *, bint now=False):
        """Send a message together with all others of this pass of the event loop, or immediately if ``now`` is set.

        Raises LimitExceeded if the message is too long, and Overloaded for a request if the peer reads too slowly. An
        answer is never refused for that reason, because its call has happened.
        """
        self.add(message, now)

    cdef add(self, object message, bint now):
        if self.is_congested:
            self._refuse_request(message)
        cdef bytes data = ENCODE_MESSAGE(message)
        if len(data) > PART_SIZE or (self._long_bytes and message.id in self._followers):
            self._send_long(b"\x91" + data, message.id)  # a list with one item
        else:
            if self._paused:
                self._check_room()
            self.frame.append(<const char *>data, len(data))
            self.count_message()
        self.flush_soon(now)

    cdef add_reply(self, object id, object value):
        """Send ``Reply(id, value)``. The usual one is written here, which saves creating and encoding it."""
        cdef int overflow, shift
        cdef long number = PyLong_AsLongAndOverflow(id, &overflow)
        cdef Py_buffer data
        is_usual = 0 < len(value) <= PART_SIZE - 16 and 0 <= number <= 0x7FFFFFFF
        if not is_usual or self.is_congested or self._paused or self._long_bytes:
            return self.add(Reply(id, RAW(value), False), False)
        PyObject_GetBuffer(value, &data, PyBUF_SIMPLE)
        try:
            self.frame.append(b"\x94\x03\xce", 3)  # four items: the tag, the id in four bytes, the value, and false
            for shift in range(24, -8, -8):
                self.frame.push_back(<char>(number >> shift))
            self.frame.append(<const char *>data.buf, data.len)
            self.frame.push_back(<char>0xC2)
        finally:
            PyBuffer_Release(&data)
        self.count_message()
        self.flush_soon(False)

    cdef count_message(self):
        self.messages += 1
        if self.frame.size() > PART_SIZE or self.messages >= self.frame_messages:
            self.frame_messages = min(2 * self.frame_messages, FRAME_MESSAGES_MAX)
            self.write_frame()

    cdef flush_soon(self, bint now):
        if self._flushing:
            return
        if now:
            self.flush()
        else:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _write(self):
        """Write the pending messages as one frame."""
        self.write_frame()

    cdef write_frame(self):
        cdef uint8_t *to = <uint8_t *>self.frame.data()
        cdef int at
        to[HEADER_BYTES] = 0xDD
        for at in range(4):
            to[at] = (self.frame.size() - HEADER_BYTES) >> 8 * at & 0xFF
            to[HEADER_BYTES + 4 - at] = self.messages >> 8 * at & 0xFF
        frame = PyBytes_FromStringAndSize(self.frame.data(), self.frame.size())
        self.messages = 0
        self.frame.resize(HEADER_BYTES + LIST_HEADER_BYTES)
        if len(frame) > KEPT_FRAME_BYTES:
            self.frame.shrink_to_fit()
        if self._transport is not None and self.open:
            self._transport.write(frame)

    def _flush(self):
        self.flush()

    cdef flush(self):
        self._flushing, self.frame_messages = False, FIRST_FRAME_MESSAGES
        if self.messages:
            self.write_frame()
        if self._long_bytes:
            self._write_parts()
        if self._unsent_bytes:
            self._check_room()

    def get_buffer(self, sizehint):
        """See :class:`asyncio.BufferedProtocol`. Without a buffer, a read may need three system calls for memory."""
        return self.buffer

    def buffer_updated(self, Py_ssize_t nbytes):
        """See :class:`asyncio.BufferedProtocol`."""
        if not self.open:
            return  # TLS may deliver what it had decrypted before the end
        self.has_heard = True
        cdef bytes data = self._rest + self.buffer[:nbytes]  # a copy, because other connections share the buffer
        cdef const uint8_t *start = <const uint8_t *>PyBytes_AS_STRING(data)
        cdef Py_ssize_t at = 0, end = len(data), size
        cdef uint32_t header
        while end - at >= HEADER_BYTES:
            header = start[at] | start[at + 1] << 8 | start[at + 2] << 16 | <uint32_t>start[at + 3] << 24
            size = header & ~(PART_FLAG | LAST_FLAG)
            if size > FRAME_BYTES_MAX if self.trusted else header > GREETING_BYTES_MAX:  # a greeting has no flags
                self.abort("it does not speak the protocol of quorate.app")
                return
            if end - at - HEADER_BYTES < size:
                break
            at += HEADER_BYTES + size
            body = data[at - size : at]
            if not self.trusted:
                self._receive_greeting(body)
            elif not header & PART_FLAG or (body := self._joined(header, body)):
                self.receive_messages(body)
            if not self.open:
                return
        self._rest = data[at:]

    cdef receive_messages(self, object body):
        try:
            messages = decode_messages(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._abort_unreadable(error)
            return
        cdef bint was_flushing = self._flushing
        self._flushing = True
        self.received(messages)
        if not was_flushing:  # send what was answered meanwhile
            self.flush()
