"""Answers for one Python thread that waits for a descriptor, as an event loop does, and wakes up once for many answers.

The loop pushes an answered request onto a list without a lock, and writes to the descriptor if the list was empty. The Python
thread reads the descriptor, takes the whole list, and finds the object that was attached to each request. The loop touches no
Python object: the set in :class:`Completions` keeps the replies alive.
"""


cdef void completion_list_release(CompletionList *completions) noexcept nogil:
    cdef Request *request
    cdef Request *next
    if not reference_drop(&completions.references):
        return
    request = list_take(&completions.head)
    while request != NULL:
        next = request.next
        request_release(request)
        request = next
    c_close(completions.fd)
    if completions.write_fd != completions.fd:
        c_close(completions.write_fd)
    del completions


cdef void completion_push(CompletionList *completions, Request *request) noexcept nogil:
    cdef uint64_t one = 1
    if list_push(&completions.head, request):
        c_write(completions.write_fd, &one, sizeof(one))
    completion_list_release(completions)


cdef Request *oldest_first(Request *request) noexcept nogil:
    """Reverse a list of answered requests."""
    cdef Request *reversed = NULL
    cdef Request *next
    while request != NULL:
        next = request.next
        request.next = reversed
        reversed = request
        request = next
    return reversed


@cython.final
cdef class Completions:
    """Reports answers to one thread by a descriptor that becomes readable: ``loop.add_reader(completions.fd, ...)``.

    One thread at a time may drain; any thread may attach replies. Replies that are attached when this object is dropped are
    forgotten.

    >>> with Completions() as completions:
    ...     completions.drain()
    []
    """

    def __cinit__(self):
        self.pending = set()
        self.answered = new CompletionList()
        self.answered.references = 1
        self.answered.fd = self.answered.write_fd = -1
        self.answered.fd, self.answered.write_fd = open_notifier()

    def __dealloc__(self):
        if self.answered != NULL:
            completion_list_release(self.answered)

    def __enter__(self):
        return self

    def __exit__(self, kind, value, trace):
        self.close()

    @property
    def fd(self) -> int:
        """The descriptor; -1 after :meth:`close`. It is readable if an answer arrived since the last :meth:`drain`."""
        return -1 if self.answered == NULL else self.answered.fd

    @property
    def waiting(self) -> int:
        """How many replies are attached and not drained."""
        return len(self.pending)

    def close(self):
        """Forget the attached replies, and return their objects.

        Only the thread that drains may call this, when it does not watch :attr:`fd` any more.
        """
        cdef CompletionList *answered = self.answered
        cdef PendingReply reply
        if answered != NULL:
            self.answered = NULL
            completion_list_release(answered)
        attached = [reply.attached for reply in self.pending]
        self.pending.clear()
        return attached

    cdef int add(self, PendingReply reply, object attached) except -1:
        cdef Request *request = reply.request
        cdef bint is_first, is_answered
        if self.answered == NULL:
            raise InvalidArgument("these completions are closed")
        pthread_mutex_lock(&request.lock)
        is_first = request.handle == NULL
        if is_first:
            request.handle = <void *> <PyObject *> reply
        pthread_mutex_unlock(&request.lock)
        if not is_first:
            raise InvalidArgument("already attached to an event loop")
        # All this before the loop can push the request: the thread that drains uses it at once.
        reply.attached = attached
        self.pending.add(reply)
        reference_take(&self.answered.references)
        pthread_mutex_lock(&request.lock)
        is_answered = request.outcome != OUTCOME_PENDING
        if not is_answered:
            request.completions = self.answered
        pthread_mutex_unlock(&request.lock)
        if is_answered:
            reference_take(&request.references)
            completion_push(self.answered, request)
        return 0

    cdef Request *take_answered(self) noexcept:
        cdef uint8_t[64] ignored
        if self.answered == NULL:
            return NULL
        # Read the descriptor first: an answer that arrives later makes it readable again.
        c_read(self.answered.fd, ignored, sizeof(ignored))
        return oldest_first(list_take(&self.answered.head))

    def drain(self):
        """Return (attached, value, error) of each reply that was answered since the last call, oldest first. Never blocks.

        ``value`` is what :meth:`PendingReply.wait` would return, and ``error`` what it would raise. One of them is None.
        """
        cdef list answers = []
        cdef Request *request = self.take_answered()
        cdef Request *next
        cdef PendingReply reply
        while request != NULL:
            next = request.next
            reply = <PendingReply> <PyObject *> request.handle
            attached, reply.attached = reply.attached, None
            try:
                if request.outcome == OUTCOME_DONE:
                    answers.append((attached, reply.value(), None))
                else:
                    answers.append((attached, None, reply.error()))
            except Exception as error:
                answers.append((attached, None, error))
            self.pending.discard(reply)
            request_release(request)
            request = next
        return answers

    def __repr__(self):
        return f"<Completions of {len(self.pending)}, descriptor {self.fd}>"
