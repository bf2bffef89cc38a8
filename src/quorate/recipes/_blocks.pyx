# distutils: language = c
# cython: auto_pickle = False
"""The beginning and the end of a `with` block, such that Ctrl-C cannot leave anything held.

Python handles signals when it enters a Python function, so an ``__enter__`` or ``__exit__`` written in Python may be left before
its first line. These compiled ones are not. `blocks.py` has the same for asyncio.
"""

from quorate.errors import QuorateError


cdef class SafeEntry:
    """The beginning of a block whose handle holds something already, as in ``with election.campaign():``."""

    def __enter__(self):
        return self


cdef class SafeExit:
    """The end of a block. If :meth:`_exit` is interrupted, :meth:`_drop` lets go of what is still held."""

    def _exit(self, left, value):
        """Release what the block holds. ``value`` is the exception that leaves the block, or None. Append what is released to the
        list ``left`` before anything is sent."""
        raise NotImplementedError

    def _drop(self, left):
        """Release in the background what the block still holds. Never blocks."""
        raise NotImplementedError

    def __exit__(self, kind, value, trace):
        cdef list left = []
        try:
            self._exit(left, value)
        except BaseException:
            self._drop(left)
            raise


cdef class SafeBlock(SafeEntry):
    """Both ends of a block for :class:`~quorate.recipes.blocks.ThreadBlock`."""

    def __exit__(self, kind, value, trace):
        try:
            self._end(value)
        except QuorateError:
            raise
        except BaseException:
            self._abandon()
            raise
