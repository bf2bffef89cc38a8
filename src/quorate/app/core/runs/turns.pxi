# What a run needs of the core, so that it takes no task and no invocation unless something has to wait.


@cython.final
cdef class Background(BaseInvocation):
    """Lets ``tasks.pxi`` start a coroutine that belongs to no key."""

    cdef object proceed(self, object value):
        return None

    cdef object recover(self, object error):
        raise error


def start_eagerly(Starter starter not None, coroutine):
    """Run a coroutine until it first waits, as a call is run. Return its task, or None if it has ended.

    No task may be running.
    """
    cdef Background background = Background.__new__(Background)
    background.awaiting = coroutine
    return starter.start(background)


def divert_answer(BaseInvocation invocation not None, function):
    """Let a function take the answer of an incoming call. Returns the one that sends it to the caller."""
    send, invocation.send, invocation.endpoint = invocation.send, function, None
    return send
