# The cached value of a key, and the transaction of a call. state/view.py explains what a write does in which context.

cdef object ANY = typing.Any
cdef frozenset PLAIN_TYPES = frozenset({str, int, float, bool, bytes})  # these always read back as they are

cdef int TYPES_MAX = 8  # how many earlier types of get() an instance remembers

MUST_WAIT = object()


cdef class BaseStateView:
    """The state of a key as one instance sees it."""

    cdef readonly BaseKeyState key
    cdef readonly object definition
    cdef public object refusal  # why this instance may not write any more
    cdef public object eraser  # a tuple of the context that has erased the key; another could write the state back
    cdef public int64_t attempted_writes  # since the transaction began; one that raised counts as dropped
    cdef public bytes reminding  # the reminder that is being delivered, unless its handler has replaced or deleted it
    cdef public bint has_unknown_items  # whether it has read an item of a map with fields that its class lacks
    cdef public object home  # the activation, or None; its method fail() has the instance replaced
    cdef public tuple _memory  # the value of a component with state="memory"
    cdef public tuple _read_as  # all types that get() has asked for, if there are several or a value has unknown fields
    cdef public object _ended  # an event for the end of the transaction
    cdef readonly object _expected  # the type that the last get() asked for
    cdef readonly Batch pending  # the last commit of this instance, until it has ended
    cdef readonly Changes _changes
    cdef readonly Context _owner
    cdef object cls, checks, clock
    cdef object decode  # for the expected type; keys share it
    cdef object checked  # the last encoded value that is known to have no renamed field
    cdef list observers
    cdef int64_t failures
    cdef bint is_stored, is_pipelined, may_have_unknown

    save = abort = mark_stale = wait_until_durable = _check_fields = _encode_carefully = _is_in_memory = abstract
    _convert = _misfit = _cannot_encode = _check_write = _prepare_and_write = _find_stored = _keep_apart = abstract
    _spill = abstract

    def __init__(self, BaseKeyState key not None, definition):
        extensions = definition.extensions
        self.key, self.definition, self.cls = key, definition, definition.cls
        self.checks, self.observers = extensions.checks, extensions.observers
        self.is_stored, self.is_pipelined = definition.state == "store", definition.pipeline
        self._memory, self._expected, self.clock = (), ANY, key.slot.storage.clock

    # The value

    def _get(self, type, default, bint has_waited):
        """Return the value, or MUST_WAIT if ``prepare_read`` has to be awaited first."""
        cdef Changes changes = None
        cdef Head head
        cdef tuple value
        if type is not self._expected and type != self._expected:
            self.expect(type)
        if not self.is_stored and self._is_in_memory():
            schema, value = self.cls.schema, self._memory
        else:
            if self._changes is not None and get_value(CURRENT) is self._owner:
                changes = self._changes
            elif not has_waited and (self._changes or self.pending is not None):
                return MUST_WAIT
            if not (self.key.is_loaded or has_waited):
                return MUST_WAIT
            if changes is not None and "value" in changes.fields:
                schema, value = changes.fields["schema"], changes.fields["value"]
            else:
                head = self.visible_head()
                schema, value = head.schema, head.value
        if not value:
            return default
        if schema != self.cls.schema:
            return self._convert(schema, value[0], type)
        if self.decode is None:
            decoder = self.definition.extensions.codec.decoder_for(type)
            self.decode, self.may_have_unknown, self.checked = decoder.decode_unchecked, decoder.unknown is not None, None
        try:
            result = self.decode(value[0])
            if self.may_have_unknown and value[0] is not self.checked:
                self._check_fields(value[0], result, type)
                self.checked = value[0]
        except msgspec.DecodeError as error:
            raise self._misfit(schema, type, error, value[0]) from None
        return result

    cdef expect(self, object type):
        if self._expected is not ANY or self._read_as:
            earlier = self._read_as or (self._expected,)
            self._read_as = (type, *[one for one in earlier[:TYPES_MAX] if one != type])
        self._expected, self.decode = type, None

    def _put(self, value):
        """Write the value. Return an awaitable if that has to wait, or else None."""
        self.attempted_writes += 1
        try:
            if type(value) is self._expected and type(value) in PLAIN_TYPES:
                data = ENCODE(value)
            elif self._read_as is not None:
                data = self._encode_carefully(value)
            else:
                data, misfit = <tuple?>self.checks.encode_state(value, self._expected, False, "whole")
                if misfit:
                    data = self._encode_carefully(value)
        except ENCODING_ERRORS as error:
            raise self._cannot_encode(error) from None
        data = RAW(data)
        if self._read_as is None:
            self.checked = data
        return BaseStateView._write(self, (data,), False)

    cpdef object _write(self, tuple value, bint has_waited):
        """Write a tuple of the encoded value, or delete the value. Return an awaitable if that has to wait."""
        cdef BaseKeyState key = self.key
        if not value:  # the next value may have any type
            self._expected, self._read_as, self.decode = ANY, None, None
        if not self.is_stored and self._is_in_memory():
            BaseStateView.edit(self)
            self._memory = value
            return None
        if not has_waited and (
            not key.is_loaded or (value and key.size + len(value[0]) > <double>key.store.value_max / 2)
        ):
            return self._prepare_and_write(value)
        schema = self.cls.schema
        if value and (indexer := key.slot.indexer) is not None:
            indexer.check(schema, value, key.shown)
        cdef Changes changes = BaseStateView.edit(self)
        changes.fields["schema"], changes.fields["value"] = schema, value
        return None if changes is self._changes else self.save(changes)

    # In the current context

    def transaction(self):
        """Return the changes of the open transaction, if the current context belongs to it."""
        return self._changes if get_value(CURRENT) is self._owner else None

    cpdef bint sees_pending(self) except -1:
        """Return whether the current context reads pending commits. If so, all that it reveals waits for them."""
        cdef Context context = current_context()
        return context is not None and context.barrier is not None

    def head(self):
        """Return the head that the current context reads."""
        return self.visible_head()

    cdef Head visible_head(self):
        return self.key.latest if self.key.queue and BaseStateView.sees_pending(self) else self.key.committed

    cpdef Changes edit(self):
        """Return the changes to which a write is added. Raises the reason if the write is refused."""
        cdef Context context = current_context()
        if self.refusal is not None or self.eraser is not None or (
            context is not None and (context.refusal is not None or context.is_read)
        ):
            self._check_write(context)
        if context is not None:
            context.has_written = True
        if self._changes is not None and context is self._owner:
            return self._changes
        return Changes.__new__(Changes)

    def _submit(self, Changes changes not None):
        return self.submit(changes)

    cdef Batch submit(self, Changes changes):
        cdef Batch batch = self.key.accept(changes, self.is_pipelined)
        if batch is not self.pending:
            self.pending = batch
            batch.callbacks.insert(0, self)
        for observer in self.observers:
            if (finish := observer.commit(self.definition.name)) is not None:
                batch.callbacks.append(finish)
        return batch

    cdef committed(self, object error):
        if self.pending not in self.key.queue:
            self.pending = None
        if error is not None:
            self.mark_stale()

    # Transactions

    cpdef Changes begin(self, Context owner):
        """Collect the writes of an invocation until :meth:`commit` or ``abort``."""
        self._owner, self.failures, self.attempted_writes = owner, self.key.failures, 0
        self._changes = self.key.transaction = Changes.__new__(Changes)
        return self._changes

    cpdef commit(self):
        """Queue the changes of the transaction, and end it. If this raises, the transaction has to be aborted."""
        if self._owner is None:
            raise AssertionError("a transaction is open")
        cdef bint has_changes = bool(self._changes)
        if has_changes:
            if self._owner.refusal is not None or self.refusal is not None or self.failures != self.key.failures:
                raise self.key.discarded()
            if self.eraser is not None and self.eraser[0] is not self._owner:  # a task has erased the key meanwhile
                raise self.key.discarded()
            self.submit(self._changes)
        self._owner.has_written = has_changes
        BaseStateView._end(self)

    cpdef _end(self):
        self._owner = self._changes = self.key.transaction = None
        if self._ended is not None:
            self._ended.set()
            self._ended = None
