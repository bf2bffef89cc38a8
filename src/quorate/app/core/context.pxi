# What running user code shares with the calls and writes that it makes.

cdef object CURRENT = current


cdef class Context(Steps):
    """The context of one invocation.

    Its tasks and threads share this object, so they see when it ends: from then on they call and write as any other
    code does.
    """

    cdef public object name
    cdef public object runtime  # set when the code starts
    cdef public object deadline  # a time, or None
    cdef public tuple chain  # the components that wait for it, outermost first; calling one of them would never end
    cdef public object task  # None during the first step
    cdef public object call_id
    cdef public object barrier  # set if it can see changes that are not durable yet; waits until they are
    cdef public object refusal  # why its writes are refused
    cdef public int open_calls  # how many of its nested idempotent calls may still be running
    cdef public bint is_read, is_stream, has_called, has_written

    def __init__(self, name):
        self.name, self.chain = name, ()


cdef inline Context current_context():
    return <Context?>context if (context := get_value(CURRENT)) is not None else None
