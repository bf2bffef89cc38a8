# What a run needs of the core, so that it takes no task and no invocation unless something has to wait.


@cython.final
cdef class Background(BaseInvocation):
    """Lets ``tasks.pxi`` start a coroutine that belongs to no key."""

    cdef object coroutine

    cdef object proceed(self, object value):
        coroutine, self.coroutine = self.coroutine, None
        return None if coroutine is None else self.wait(coroutine)

    cdef object recover(self, object error):
        if self.coroutine is not None:  # it was canceled before its first step
            self.coroutine.close()
        raise error


def start_eagerly(Starter starter not None, coroutine):
    """Run a coroutine until it first waits, as a call is run. Return its task, or None if it has ended.

    No task may be running.
    """
    cdef Background background = Background.__new__(Background)
    background.coroutine = coroutine
    return starter.start(background)


def divert_answer(BaseInvocation invocation not None, function):
    """Let a function take the answer of an incoming call. Returns the one that sends it to the caller."""
    send, invocation.send, invocation.endpoint = invocation.send, function, None
    return send
