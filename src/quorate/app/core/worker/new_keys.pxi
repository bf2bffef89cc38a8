# Lets execute() start a run without loading its key, while the ids of a workflow have all been new.
#
# The call takes the head for empty. Its commit compares the head's version as each commit does, so a wrong guess
# stores nothing, and the caller sends the call again. Only that call sees the guess: it runs without a pause, and until
# its commit has ended, the key counts as being loaded.

NEW_KEYS_MIN = 256  # after so many new keys in a row, the next one is taken for new
cdef enum:
    WRONG_GUESSES_MAX = 8  # each one doubles that number, because it also splits the transaction of its group


cdef bint may_guess(BaseActivation activation, BaseInvocation invocation) except -1:
    if invocation.method is None or not invocation.method.expects_new_key:
        return False
    cdef BaseKeyState key = activation.state.key
    return (
        invocation.line.new_keys >= (<int64_t>NEW_KEYS_MIN << invocation.line.wrong_guesses)
        and invocation.start_by - read_clock() > PRELOAD_TIMEOUT_MIN  # it has time for a second attempt
        and not activation.state.observers  # they would report a wrong guess as an error
        # Nothing makes it pause:
        and invocation.kind == "call" and invocation.id is not None and invocation.id.number != 0
        and not (activation.middleware or activation.starter.has_factory())
        # Nothing else uses the key, or has used it:
        and key.users == 1 and not (key.is_loaded or key.submits) and key._loading is None and key.preloading is None
        and isinstance(key.store, BaseClusterStore)  # another store may give a missing head any version
    )


@cython.final
@cython.internal
cdef class Guess:
    """The assumption of one call that its key is new."""

    cdef BaseActivation activation
    cdef BaseInvocation invocation

    cdef object start(self, BaseActivation activation, BaseInvocation invocation):
        """Start the invocation as ``Starter`` does."""
        cdef BaseKeyState key = activation.state.key
        self.activation, self.invocation, key.is_loaded = activation, invocation, True
        invocation.is_guessing = True
        try:
            return activation.starter.start(invocation)
        finally:
            key.is_loaded = False
            if key.queue:
                key._loading, activation.is_preloading = [], True
                (<Batch>key.queue[0]).callbacks.insert(0, self)
            else:  # it has paused or raised, so no commit checks what the instance has seen
                key.failures += 1
                self.back_off()
                activation.state.mark_stale()

    def __call__(self, error):
        """The commit has ended. A failure replaces the instance before anything else runs."""
        cdef BaseKeyState key = self.activation.state.key
        key.is_loaded, self.activation.is_preloading = error is None, False
        BaseKeyState._end_loading(key)
        if error is not None:
            self.back_off()
            if not isinstance(error, Indeterminate):  # have it repeated: if the run exists, even a full store serves it
                self.invocation.had_written = False

    cdef back_off(self):
        cdef Line line = self.invocation.line
        if line.new_keys:  # the guesses that were under way together count once
            line.new_keys, line.wrong_guesses = 0, min(line.wrong_guesses + 1, WRONG_GUESSES_MAX)
