# The results of idempotent calls in a head. state/results.py has those that live in entries.

cpdef enum:
    OVERHEAD_BYTES = 128  # at least that of a result, or of a head, without its value

# How long a result outlives the deadline of its call. This covers a minute of difference between clocks, plus
# TableWatcher.replacement_seconds, by which a default timeout may be extended.
KEPT_SECONDS = 95.0
RESULTS_MAX = 2000  # in one head


@cython.nonecheck(True)
cpdef Result find_in_head(Head head, CallId call_id):
    """Return the result of a call that has been done before, or None.

    Raises Rejected for a late copy of a call whose result may have been dropped, such as the nested call of a worker
    that was paused while another one repeated the outer call.
    """
    cdef int64_t number = call_id.number, other
    cdef bint is_late = False
    cdef Result result
    for result in <tuple?>head.results:
        other = result.number
        if other < number:  # and so is its `lowest`
            continue
        if other == number and result.caller == call_id.caller:
            return result
        if <int64_t>result.lowest > number and root_of(result.caller) == root_of(call_id.caller):
            is_late = True
    if is_late:
        raise Rejected("this is a late copy of an idempotent call that has been answered; it was not run again")


cdef inline str root_of(str caller):
    return caller.partition("/")[0] if "/" in caller else caller


cdef tuple results_with(Head head, Result new, CallId call_id, double now):
    """Return the results of a head with a new one, and without those that no caller can ask for any more."""
    cdef str root = root_of(new.caller)
    cdef tuple still_open = call_id.still_open
    cdef int64_t lowest = new.lowest, lowest_of_key = call_id.lowest_of_key, number
    cdef int64_t last_open = still_open[len(still_open) - 1] if still_open else 0
    cdef double expires = new.expires
    cdef list kept = []
    cdef Result result
    for result in <tuple?>head.results:
        number = result.number
        if (number < lowest_of_key and <str?>result.caller == root) or (
            (number < lowest or (number < last_open and number not in still_open))
            and (<str?>result.caller).startswith(root)
        ):
            expires = max(expires, <double>result.expires)  # the new result refuses late copies in its place
        elif <double>result.expires > now:
            kept.append(result)
    kept.append(new if expires == <double>new.expires else REPLACE(new, expires=expires))
    return tuple(kept)


cdef object find_result(BaseStateView state, CallId call_id):
    """Return the encoded result of a call that has been done before, or None, or an awaitable for either."""
    cdef Head head = state.key.latest
    if not call_id.number or head.spilled_until:
        return state._find_stored(call_id)
    result = find_in_head(head, call_id)
    if result is not None and result.incarnation < head.incarnation:  # it is erased
        return state._find_stored(call_id)
    return None if result is None else result.replay(call_id, head.incarnation)


cdef object keep_result(BaseStateView state, Changes changes, CallId call_id, object value):
    """Add the result of a call to its changes. Return an awaitable if the head has no room for it."""
    cdef BaseKeyState key = state.key
    cdef double now = state.clock.now()
    cdef double expires = now + max(<double>call_id.expires - read_clock(), 0.0) + <double>KEPT_SECONDS
    cdef tuple results
    cdef Head head = key.latest
    caller, number = call_id.caller, call_id.number
    result = Result(
        caller, number, expires, value, call_id.lowest, call_id.digest, call_id.request_digest,
        changes.incarnation or head.incarnation, call_id.shape, call_id.origin, call_id.role,
    )
    if not number:
        return state._keep_apart(changes, result)
    # A hot key has a result for each waiting call. Of a caller's calls in a row, only the first drops old ones.
    if key.queue and len(value) <= OVERHEAD_BYTES and has_waiting_result(key, caller):
        results = <tuple?>head.results + (result,)
        if fit(state, changes, results, value):
            changes.fields["results"] = results
            return None
    results = results_with(head, result, call_id, now)
    if not fit(state, changes, results, value):
        state._spill(changes, result, now)
        return None
    changes.fields["results"] = results
    if 0 < <double>head.spilled_until < now:
        changes.fields["spilled_until"] = 0.0


cdef bint has_waiting_result(BaseKeyState key, object caller) except -1:
    """Return whether the last result is one of this caller, and waits for a commit that further changes may join."""
    cdef tuple results = key.latest.results
    if not (key.last_batch().is_open and results):
        return False
    cdef Head before = (<Batch>key.queue[len(key.queue) - 2]).head if len(key.queue) > 1 else key.committed
    return results is not before.results and results[len(results) - 1].caller == caller


cdef bint fit(BaseStateView state, Changes changes, tuple results, object result) except -1:
    if len(results) > <Py_ssize_t>RESULTS_MAX:
        return False
    cdef BaseKeyState key = state.key
    cdef Head head = key.latest
    cdef tuple value = changes.fields.get("value", head.value)
    cdef double room = <double>key.store.value_max - (len(value[0]) if value else 0)
    cdef Result new = results[len(results) - 1]
    if room < 0 or key.size + len(result) + len(new.shape) + 2 * OVERHEAD_BYTES <= room:
        return True  # a value that is too large by itself is for the store to judge
    return len(ENCODE((results, head.generations, changes.generations, head.indexed))) + OVERHEAD_BYTES <= room
