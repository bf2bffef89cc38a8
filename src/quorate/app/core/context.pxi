# What running user code shares with the calls and writes that it makes.

cdef object CURRENT = current


cdef class Context(Steps):
    """The context of one invocation.

    Its tasks and threads share this object, so they see when it ends: from then on they call and write as any other
    code does.
    """

    def __init__(self, name):
        self.name, self.chain = name, ()


@cython.final
cdef class StepContext(Context):
    """The context of one attempt at a ``@step``."""


cdef inline Context current_context():
    return <Context?>context if (context := get_value(CURRENT)) is not None else None
