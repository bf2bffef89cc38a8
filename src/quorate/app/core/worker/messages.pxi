# A message at its receiver. delivery/inbox.py has the rules for duplicates, gaps and suspects.

cdef object DECODE_RECEIPT = msgspec.msgpack.Decoder(Receipt).decode
cdef Receipt NO_RECEIPT = Receipt(0)
cdef bytes HANDLED = ENCODE(False), SKIPPED = ENCODE(True)

MESSAGE_SECONDS = 30.0  # of a message whose method has none
# A message starts only while its sender waits this much longer than it may run, or a timeout would not be counted.
ANSWER_SECONDS = 2.0


cdef class BaseIncomingMessage(BaseInvocation):
    """The invocation of a message. Its result says whether it was skipped."""

    cdef readonly bytes _pair
    cdef readonly object _sequence
    cdef readonly bint _is_skipped
    cdef public Receipt _last
    cdef public int _turn_holders  # no other suspect runs until this one is answered, and its code has ended
    cdef public bint _has_trial
    cdef readonly object _poison
    cdef public int64_t _releases  # how many receipts the key had released when this message's receipt was read
    cdef bint needs_no_receipt

    _check_receipt = _skip = _add_sweep = _end_trial = _before_answer = abstract

    cdef accept_message(self, Call call, BaseMethod method, Line line, object send, double arrived_at, poison):
        self.accept(call, method, line, send, arrived_at)
        self.kind, self.timeout, self.id.is_for_message = "message", 0.0, True
        self.limit = method.timeout or MESSAGE_SECONDS
        cdef double seconds = call.seconds
        self.start_by = arrived_at + max(seconds - <double>self.limit - <double>ANSWER_SECONDS, seconds / 10)
        cdef bytes name = self.extra.message
        self._pair, self._sequence = name[:PAIR_SIZE], sequence_of(name)
        if self.extra.sender is not None:
            component, slot, key = <tuple?>self.extra.sender
            self.id.origin = CallOrigin(component, slot, key, name.decode())
        self._is_skipped = self.extra.skip and not (method.retry and method.retry.attempts is None)
        self._last, self._poison = NO_RECEIPT, poison

    cpdef object _find_earlier(self, BaseStateView state):
        if self.method.tolerates_duplicates and self.extra.sender is not None and not self.extra.after:
            self.needs_no_receipt = True
            return None
        self._releases = state.key.releases
        cdef Entry entry = state.key.in_memory("received", self._pair)
        cdef Receipt last
        if entry is not None and entry.value is not None and not self.extra.inherited:
            last = DECODE_RECEIPT(entry.value)
            if (self.extra.after or 1) <= last.sequence < self._sequence and not last.is_skipped:  # simply the next one
                self._last = last
                return None
        return self._check_receipt(state)

    cpdef object _run_method(self, component, state):
        return self._skip() if self._is_skipped else BaseInvocation._run_method(self, component, state)

    cpdef object _encode(self, result):
        return SKIPPED if self._is_skipped else HANDLED

    cdef object _record(self, BaseStateView state, Changes changes, result):
        if self.needs_no_receipt:
            # Force a commit. Only a commit proves that this worker still owns the key, and that earlier commits are
            # durable.
            if not changes:
                changes.add(Entry("received", self._pair, None))
            return None
        epoch = state.key.slot.epoch if self.extra.inherited > 1 else 0  # the next message needs no commit for its note
        self._add_receipt(state.key, changes, self._sequence, self._is_skipped, epoch, 0)

    cpdef _add_receipt(self, BaseKeyState key, Changes changes, sequence, is_skipped, epoch, suspect):
        """Add a receipt to changes that are submitted at once, and keep a sweep that is under way from deleting it."""
        sender = self.extra.sender or self._last.sender
        if key.releasing:
            key.releasing.discard(self._pair)
        receipt = Receipt(sequence, is_skipped, epoch, suspect, sender)
        data = ENCODE(receipt) if sender else receipt.encode()
        changes.entries["received", self._pair] = Entry("received", self._pair, data)
        if sender is not None and (self._last.sender is None or key.releases != self._releases):
            self._add_sweep(key, changes)

    cdef object _clean_up(self, state, bint has_failed):
        return self._end_trial(state.key, has_failed) if self._has_trial else None

    cpdef answer(self, result, error):
        if error is not None or self._turn_holders:
            error = self._before_answer(error)
        BaseInvocation.answer(self, result, error)
