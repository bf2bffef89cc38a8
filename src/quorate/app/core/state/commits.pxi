# From the changes of a key to its commit. state/key.py explains the queue of commits.

cdef enum:
    FORMAT_2_FIELDS = 9
    FIELDS_BEFORE_HOLDING = 15
    FULL_BATCH = 16  # an idle key hands so many merged changes to the store early, so that it writes while calls run
    CACHED_MAX = 512  # a key remembers this many of the messages, and of the receipts, that it has written,
    CACHED_BYTES_MAX = 1024  # each up to this size

cdef object ENCODE = msgspec.msgpack.Encoder().encode
cdef object REPLACE = msgspec.structs.replace


class TooLarge(LimitExceeded):
    """A commit that would not fit into an empty store either."""


@cython.nonecheck(True)
cpdef bytes encode_head(Head head):
    """Return the bytes of a head; empty if nothing has to be stored. See ``core/records/head.py``."""
    if head.holding:
        return b"\x04" + ENCODE(head)
    if head.journal:
        return b"\x04" + ENCODE(msgspec.structs.astuple(head)[:FIELDS_BEFORE_HOLDING])
    if head.incarnation or head.series or head.written_by or head.indexed:
        return b"\x03" + ENCODE(msgspec.structs.astuple(head)[:FIELDS_BEFORE_HOLDING])
    if head.sent or head.generations or head.spilled_until:
        return b"\x02" + ENCODE(msgspec.structs.astuple(head)[:FORMAT_2_FIELDS])
    if head.has_sweep or head.has_bundle:
        return ENCODE(msgspec.structs.astuple(head)[:FORMAT_2_FIELDS])
    value, results = head.value, head.results
    return ENCODE((head.schema, value, results)) if value or results else b""


@cython.final
cdef class Batch:
    """One commit that is in flight or waits for its turn."""

    cdef readonly Head head
    cdef readonly bytes data  # of the new head; one that further changes may replace is encoded only when it is sent
    cdef readonly dict entries
    cdef readonly Py_ssize_t size
    cdef readonly bint is_open
    cdef readonly list callbacks  # state views, invocations, futures, and functions that take the error or None
    cdef bint writes_head, is_deletion, is_sent
    cdef int merged  # how many changes it has taken

    def wait(self):
        """Return a future that is done when the pending batch is durable, or has its error."""
        future = FUTURE()
        self.callbacks.append(future)
        return future

    cpdef finish(self, error):
        """Tell all who wait that the commit has ended."""
        for callback in self.callbacks:
            if isinstance(callback, BaseInvocation):
                (<BaseInvocation>callback).committed(error)
            elif isinstance(callback, BaseStateView):
                (<BaseStateView>callback).committed(error)
            elif not isinstance(callback, FUTURE):
                callback(error)
            elif callback.done():
                pass
            elif error is None:
                callback.set_result(None)
            else:
                callback.set_exception(LimitExceeded(*error.args) if isinstance(error, TooLarge) else error)


cdef class BaseKeyState:
    """The head of one key, and the queue of its commits."""

    cdef readonly object slot, address
    cdef readonly object shown
    cdef public int users
    cdef public bint is_loaded
    cdef public Head committed  # the durable head
    cdef public Head latest  # the head after all pending commits
    cdef public Py_ssize_t size  # of the latest head in bytes, or more if changes were merged into it
    cdef public int64_t failures  # of commits; whatever was read before this number last changed may be wrong
    cdef readonly int64_t submits  # while this number stays the same, what a sweep has read is still true
    cdef public list queue
    cdef public Changes transaction  # of the running idempotent call
    cdef public object map_readers
    cdef public set releasing  # the pairs whose receipts a sweep is about to delete
    cdef public int64_t releases  # how many receipts and results were deleted
    cdef public dict unused_maps  # the maps that a sweep is about to forget; a write removes its map from them
    cdef public object _version
    cdef public bint _in_doubt  # whether a commit with an unknown outcome may still take effect
    cdef dict receipts  # the receipts that this object has stored, by pair
    cdef dict messages  # the messages that this object has stored, by pair and then by name
    cdef Py_ssize_t message_count
    cdef public list _loading  # set while a task loads the key: the futures of the other tasks that wait for that
    cdef object preloading  # the future of a load for which no task waits
    cdef object store
    cdef Rows rows  # kept for a cluster store
    cdef Window window
    cdef double sent_at

    load = discarded = _try_head = _add_fields = _bundle = _tell_readers = _fail = _forget_if_unused = abstract

    def __init__(self, slot, address, shown, Head head not None):
        self.slot, self.address, self.shown, self.committed, self.latest = slot, address, shown, head, head
        storage = slot.storage
        self.store, self.window, self.queue, self._version = storage.store, storage.window, untracked_list(), 0

    cdef bint preload(self, object on_end) except -1:
        """Begin to load the key without a task, if the store allows that. Call a function when the load has ended."""
        if not self.slot.can_preload or self._in_doubt or self._loading is not None or self.preloading is not None:
            return False
        try:
            loading = self.store.load(self.address)
        except Exception:
            return False  # the invocation tries again, and reports the error
        self.preloading = loading if type(loading) is FUTURE else asyncio.ensure_future(loading)
        self.preloading.add_done_callback(on_end)
        self.sent_at = self.window.begin()
        return True

    def prefetch(self):
        """Begin to load the key without a task. Returns False if only ``load`` can do that."""
        return self.is_loaded or self.preload(self._end_prefetch)

    def _end_prefetch(self, future):
        self.end_preload(future)

    cdef end_preload(self, object future):
        if future is self.preloading:  # otherwise a task has taken the load over
            self.preloading = None
            self.window.end(self.sent_at)
            if future.cancelled() or future.exception() is not None:
                return
            version, data = future.result()
            if data:
                self._try_head(version, data)
            else:  # a new key
                self.committed = self.latest = EMPTY_HEAD
                self._version, self.size, self.is_loaded = version, 0, True

    cpdef _end_loading(self):
        """Wake the tasks that have waited for a load."""
        waiting, self._loading = self._loading, None
        for turn in waiting:
            if not turn.done():
                turn.set_result(None)

    def _take_preload(self):
        """Return the future of a load that is under way, or None. The caller has to await it."""
        future, self.preloading = self.preloading, None
        if future is not None:
            self.window.end(self.sent_at)
        return future

    def submit(self, Changes changes not None, *, bint merge=False):
        """Queue changes of the loaded key. With ``merge``, those of the same pass of the event loop share the commit,
        unless they are many.

        Raises LimitExceeded, or InvalidArgument for a value that an index cannot take, and changes nothing then.
        """
        return self.accept(changes, merge)

    cdef Batch accept(self, Changes changes, bint merge):
        assert self.is_loaded, "a commit needs the version of the key"
        cdef bint was_idle = not self.queue
        cdef Batch batch
        cdef Py_ssize_t growth = -1
        slot = self.slot
        self.submits += 1
        if slot.is_compact:
            slot.is_compact = False
            slot.storage.note_change(slot.slot_id[0])
        if slot.expire is not None or self.latest.written_by or (changes.messages and not self.latest.sent):
            self._add_fields(changes)
        if slot.indexer is not None and "value" in changes.fields:
            slot.indexer.update(self.latest, changes, self.shown)
        cdef Head head = changes.apply(self.address, self.latest)
        if changes.entries and len(changes.entries) > <double>self.store.entries_max:
            batch = self._bundle(head, changes)
        else:
            if not was_idle and self.last_batch().is_open:
                growth = changes.growth()
            batch = self.enqueue(head, changes.entries, changes.is_deletion, growth)
        if was_idle and merge:
            asyncio.get_running_loop().call_soon(self._send)
        elif was_idle or (batch.merged >= FULL_BATCH and batch is self.queue[0]):
            self.send()
        return batch

    cdef inline Batch last_batch(self):
        return self.queue[len(self.queue) - 1] if self.queue else None

    def _enqueue(self, Head head not None, dict entries not None, bint is_deletion):
        return self.enqueue(head, entries, is_deletion, -1)

    cdef Batch enqueue(self, Head head, dict entries, bint is_deletion, Py_ssize_t growth):
        """Add to the last batch, or to a new one. ``growth`` bounds that of the head, unless it is negative."""
        cdef double size_max = <double>self.store.value_max / 2  # a user's store may say that it is infinite
        cdef Py_ssize_t size = 0
        cdef Batch batch = self.last_batch()
        cdef bytes data = None
        cdef Entry entry
        cdef bint is_new = head is not self.latest
        for entry in entries.values():
            size += len(entry.value or b"")
        if is_new:
            if batch is not None and growth >= 0 and batch.size + size + self.size + growth <= size_max:
                self.size += growth
            else:
                data = encode_head(head)
                self.size = len(data)
            self.latest = head
        if (
            batch is None
            or not batch.is_open
            or len(batch.entries) + len(entries) > <double>self.store.entries_max
            or batch.size + size + self.size > size_max
        ):
            batch = Batch.__new__(Batch)
            batch.head, batch.entries, batch.callbacks, batch.is_deletion = head, {}, [], True
            self.queue.append(batch)
        if is_new:
            batch.head, batch.data, batch.writes_head = head, data, True
        if entries:
            batch.entries.update(entries)
        batch.size += size
        batch.merged += 1
        batch.is_deletion &= is_deletion
        batch.is_open = self.size <= size_max  # a head that may be refused takes no other change with it
        return batch

    def _send(self):
        """Send the first batch, unless it has left already because it was full."""
        if self.queue and not (<Batch>self.queue[0]).is_sent:
            self.send()

    cdef send(self, bint has_waited=False):
        cdef Batch batch = self.queue[0]
        assert not batch.is_sent, "a key has one commit in flight"
        batch.is_open, batch.is_sent = False, True
        if batch.writes_head and batch.data is None:
            batch.data = encode_head(batch.head)
        entries = [entry for entry in batch.entries.values()]
        commit = Commit(self.address, self.slot.epoch, self._version, batch.data, entries, batch.is_deletion)
        self.sent_at = self.window.begin()
        try:
            write = self.store.commit
            if isinstance(self.store, BaseClusterStore) and PyCFunction_Check(write):  # nothing has wrapped the method
                return (<BaseClusterStore>self.store).add(commit, self, has_waited)  # which needs no future
            future = write(commit)
            if type(future) is not FUTURE:
                future = asyncio.ensure_future(future)
        except Exception as error:
            future = FUTURE()
            future.set_exception(error)
        future.add_done_callback(self._receive)

    def _receive(self, future):
        try:
            version = future.result()
        except (Exception, asyncio.CancelledError) as error:
            BaseKeyState._end_commit(self, None, error)
        else:
            BaseKeyState._end_commit(self, version, None)

    cpdef _end_commit(self, object version, object error):
        """The commit in flight has ended."""
        cdef Batch batch = self.queue.pop(0)
        self.window.end(self.sent_at, True)
        if self.map_readers:
            self._tell_readers(batch)
        if error is not None:
            self._fail(batch, error)
        else:
            self._version, self.committed = version, batch.head
            if self.queue:
                self.send(True)
            if batch.entries:
                self.note_stored(batch.entries)
            batch.finish(None)
        if not self.users:
            self._forget_if_unused()

    cdef note_stored(self, dict entries):
        """Remember messages and receipts, and report the entries that make or end work for a later time."""
        cdef Entry entry
        cdef bint is_timed = False
        for entry in entries.values():
            is_timed = is_timed or entry.due is not None or <str>entry.kind == "reminder"
            if <str>entry.kind == "message":
                self.note_message(entry)
            elif <str>entry.kind == "received":
                self.note_receipt(entry)
        if is_timed:
            self.slot.written(self.address.key, entries.values(), True)

    cdef note_receipt(self, Entry entry):
        if self.receipts is None:
            self.receipts = {}
        self.receipts.pop(entry.name, None)
        if entry.value is not None and len(entry.value) <= CACHED_BYTES_MAX:
            self.receipts[entry.name] = entry
            if len(self.receipts) > CACHED_MAX:
                del self.receipts[next(iter(self.receipts))]

    cdef note_message(self, Entry entry):
        if self.messages is None:
            self.messages = {}
        pair = entry.name[:PAIR_SIZE]
        cdef dict of_pair = self.messages.pop(pair, None) or {}
        self.message_count -= of_pair.pop(entry.name, None) is not None
        if entry.value is not None and len(entry.value) <= CACHED_BYTES_MAX and self.message_count < CACHED_MAX:
            of_pair[entry.name] = entry
            self.message_count += 1
        if of_pair:
            self.messages[pair] = of_pair

    def _forget_entries(self):
        self.receipts, self.messages, self.message_count = None, None, 0

    def _cached_messages(self, bytes pair not None):
        """Return the committed messages of a pair, in order, or None if the cache is incomplete."""
        if self.messages is None or self.message_count != self.committed.unsent:
            return None
        cdef dict of_pair = self.messages.get(pair, {})
        return [of_pair[name] for name in sorted(of_pair)]

    cpdef Entry in_memory(self, kind, name, bint pending=True):
        """Return an entry of the loaded key, or its pending deletion. None means that only the store can tell."""
        cdef Batch batch
        cdef tuple full_name = (kind, name)
        if pending:
            for batch in reversed(self.queue):
                if (entry := batch.entries.get(full_name)) is not None:
                    return entry
        return self.receipts.get(name) if self.receipts is not None and kind == "received" else None
