# Helpers that let a run avoid creating an asyncio task or an invocation unless something has to wait.


@cython.final
cdef class Background(BaseInvocation):
    """A placeholder invocation, with which ``tasks.pxi`` can start a coroutine that belongs to no key."""

    cdef object proceed(self, object value):
        return None

    cdef object recover(self, object error):
        raise error


def start_eagerly(Starter starter not None, coroutine):
    """Run a coroutine eagerly until it first waits, as the worker does with a call.

    Returns its asyncio task, or None if the coroutine has already ended. Call this only outside of any asyncio task.
    """
    cdef Background background = Background.__new__(Background)
    background.awaiting = coroutine
    return starter.start(background)


def divert_answer(BaseInvocation invocation not None, function):
    """Redirect the answer of an incoming call to ``function``. Returns the original function, which sends it."""
    send, invocation.send, invocation.endpoint = invocation.send, function, None
    return send
