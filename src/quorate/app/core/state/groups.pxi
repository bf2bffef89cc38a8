# Commits of many keys as one transaction of the cluster.

cdef object COMPARE = commands.compare, DO_PUT = commands.do_put, DO_DELETE = commands.do_delete

cpdef enum:
    FULL_COMMITS = 32  # so many commits are worth a transaction of their own

GROUP_BYTES_MAX = 128 * 1024


@cython.final
@cython.no_gc
cdef class Rows:
    """What all commits of a key in one epoch have in common."""

    cdef bytes fence, head_folder


cdef class BaseClusterStore:
    """Collects commits into groups. A request is a tuple of a commit, its timeout, and its key or a future."""

    cdef readonly object _requests
    cdef public int _transactions  # in flight
    cdef public bint _is_flush_due
    cdef public bint _is_busy  # whether the last commits came together; if so, the next ones probably do too
    cdef readonly object _loop
    cdef object core

    _flush = abstract

    def __init__(self, core):
        self.core, self._loop, self._requests = core, asyncio.get_running_loop(), deque()

    cpdef double _timeout(self) except? -1:
        """Return the client's timeout, or the time that the running call has left if that is longer."""
        cdef Context context = current_context()
        cdef double usual = self.core.timeout
        if context is None or context.deadline is None:
            return usual
        return max(<double>context.deadline - read_clock(), usual)

    def commit(self, Commit commit not None):
        """See :class:`StateStore`."""
        future = FUTURE(loop=self._loop)
        self.add(commit, future, False)
        return future

    cdef add(self, Commit commit, object waiter, bint has_waited):
        # A commit that has waited for the one before it is sent in the context of some other call.
        self._requests.append((commit, self.core.timeout if has_waited else BaseClusterStore._timeout(self), waiter))
        if self._transactions or ((self._is_busy or self._is_flush_due) and len(self._requests) < FULL_COMMITS):
            self._flush_soon()
        else:  # a single commit does not wait for others, and the disks write a full group while the next one forms
            self._flush()

    cpdef _flush_soon(self):
        if self._requests and not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _next_group(self, Py_ssize_t operations_max):
        cdef dict group = {}
        cdef Commit commit
        cdef Address address
        cdef Entry entry
        cdef Py_ssize_t operations = 0, size = 0, size_max = GROUP_BYTES_MAX, key_size
        while self._requests:
            commit = self._requests[0][0]
            address, entries = commit.address, commit.entries
            key, key_size = (address.component, address.key), len(address.key)
            operations += 2 + len(entries)  # the claim and the head
            size += len(commit.head or b"") + key_size
            for entry in entries:
                size += len(entry.value or b"") + len(entry.name) + key_size
            if group and (operations > operations_max or size > size_max or key in group):
                break
            group[key] = self._requests.popleft()
        return list(group.values())

    def _encode(self, list group not None, fence, head_folder):
        """Return the conditions, the writes and the timeout of a group. The functions are those of the layout."""
        cdef list conditions = [], writes = []
        cdef Commit commit
        cdef Address address
        cdef Entry entry
        cdef Rows rows
        cdef double timeout = 0.0
        cdef bytes prefix = self.core.prefix
        for commit, seconds, waiter in group:
            address, data, timeout = commit.address, commit.head, max(timeout, <double>seconds)
            rows = (<BaseKeyState>waiter).rows if isinstance(waiter, BaseKeyState) else None
            if rows is None:
                rows = Rows.__new__(Rows)
                rows.fence = fence(prefix, address.component, address.slot, commit.epoch)
                rows.head_folder = head_folder(prefix, address.component)
                if isinstance(waiter, BaseKeyState):
                    (<BaseKeyState>waiter).rows = rows
            head = rows.head_folder + address.key
            conditions.append(rows.fence)
            conditions.append(COMPARE(head, "mod_revision", "==", commit.version))
            if data is not None:
                writes.append(DO_PUT(head, data) if data else DO_DELETE(head))
            for entry in commit.entries:
                row = entry_row(address, entry.kind, entry.name, prefix)
                writes.append(DO_DELETE(row) if entry.value is None else DO_PUT(row, encode_entry(entry)))
        return conditions, writes, timeout

    def _acknowledge(self, list group not None, revision):
        cdef Commit commit
        for commit, _, waiter in group:
            version = commit.version if commit.head is None else revision if commit.head else 0
            try:
                if isinstance(waiter, BaseKeyState):
                    BaseKeyState._end_commit(waiter, version, None)
                elif not waiter.done():
                    waiter.set_result(version)
            except Exception as error:  # the other keys must still learn of their commits
                self._loop.call_exception_handler({"message": "the end of a commit has raised", "exception": error})

    def _refuse(self, request, error):
        waiter = request[2]
        if isinstance(waiter, BaseKeyState):
            self._loop.call_soon(waiter._end_commit, None, error)  # so that one key's error does not stop the others
        elif not waiter.done():
            waiter.set_exception(error)
