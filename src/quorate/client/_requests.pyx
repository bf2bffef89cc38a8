# distutils: language = c++
# distutils: sources = csrc/poller.c
"""The path of a successful request. Failures and retries are handled by the Python subclasses of these classes.

:class:`BaseBackend` has the flows of writes and of reads, for threads and for asyncio. :class:`BaseThreadRunner` runs flows in a
thread. :class:`BaseRunner` runs them in a task, and :class:`LoopAnswers` resumes the task when its answer has arrived.
"""

from asyncio import Future, get_running_loop, sleep
from time import sleep as sleep_in_thread

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.contextvars cimport PyContext_CopyCurrent, PyContext_Enter, PyContext_Exit
from cpython.pythread cimport PyThread_get_thread_ident
from cpython.ref cimport Py_DECREF, PyObject
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy
from quorate._csrc cimport load_le64, store_le16
from quorate.engine._csrc cimport clock_microseconds
from quorate.engine._engine cimport (
    CLIENT_SESSION_OPEN, OUTCOME_DONE, REQUEST_AWAIT, REQUEST_QUERY, ClientSession, Completions, Cork, PendingReply, Request,
    atomic_load8, reference_count, request_release, seconds_since,
)
from quorate.store._csrc cimport KEY_BYTES_MAX, RESULT_HEAD

from quorate._process.forks import after_fork
from quorate.client import flow as flows
from quorate.client.flow import Pause
from quorate.client.keys import fence_of
from quorate.client.outcomes import check_repeatable, invalid_answer
from quorate.engine.messages import key_query, keys_query
from quorate.engine.shutdown import is_over, rest_if_over
from quorate.errors import InvalidArgument, QuorateError, SessionLost
from quorate.store._store import decode_key, decode_keys
from quorate.store.views import Result, ResultFlag, Status


cdef extern from "Python.h":
    ctypedef enum PySendResult:
        PYGEN_RETURN
        PYGEN_ERROR
    PySendResult PyIter_Send(object iterator, object value, PyObject **result) except PYGEN_ERROR

cdef enum:
    VALUE_BYTES_DEFAULT = 1 << 20
    # With so many requests in flight, the engine is woken once for all that a pass of the event loop sends. With fewer, the
    # first request would only wait longer.
    CORK_ABOVE = 16
    IDLE_REFERENCES = 3  # to a session without requests: of its object, of the loop, and of the answer that opened it
    ROWS_PER_TURN = 1024  # that local reads return before other tasks run: a few hundred microseconds


# The cluster's limit for values, unless it was changed. Larger values are compared with the cluster's limit first.
VALUE_BYTES = VALUE_BYTES_DEFAULT

# The queries for an empty key. They end with the length of the key.
cdef bytes LOCAL_QUERY = key_query(b"", local=True), LINEARIZABLE_QUERY = key_query(b"")
# The same for several keys. They end with the number of keys.
cdef bytes LOCAL_MANY_QUERY = keys_query([], local=True), LINEARIZABLE_MANY_QUERY = keys_query([])

cdef dict STATUSES = {int(status): status for status in Status}
cdef list FLAGS = [ResultFlag(flags) for flags in range(32)]
cdef object new_object = object.__new__

cdef unsigned long generation = 0  # how often the process was forked


def _count_fork():
    global generation
    generation += 1


after_fork(_count_fork)


cdef bytes query_for(bytes key, bint local):
    """Return the same as ``key_query``, without three calls of Python functions."""
    cdef bytes head = LOCAL_QUERY if local else LINEARIZABLE_QUERY
    if len(key) > KEY_BYTES_MAX:
        return key_query(key)  # raises
    cdef bytes query = PyBytes_FromStringAndSize(NULL, len(head) + len(key))
    cdef char *start = PyBytes_AS_STRING(query)
    memcpy(start, PyBytes_AS_STRING(head), len(head))
    store_le16(<uint8_t *> start + len(head) - 2, len(key))
    memcpy(start + len(head), PyBytes_AS_STRING(key), len(key))
    return query


cdef bytes query_for_many(list keys, bint local):
    """Return the query for keys that were checked before."""
    cdef bytes head = LOCAL_MANY_QUERY if local else LINEARIZABLE_MANY_QUERY, key
    cdef Py_ssize_t length = len(head)
    for key in keys:
        length += 2 + len(key)
    cdef bytes query = PyBytes_FromStringAndSize(NULL, length)
    cdef uint8_t *at = <uint8_t *> PyBytes_AS_STRING(query)
    memcpy(at, PyBytes_AS_STRING(head), len(head))
    at += len(head)
    store_le16(at - 2, len(keys))
    for key in keys:
        store_le16(at, len(key))
        memcpy(at + 2, PyBytes_AS_STRING(key), len(key))
        at += 2 + len(key)
    return query


cdef object decode_result(object answer):
    """Return the same as ``Result.decode``, which is needed only for results that this version does not know."""
    cdef bytes data = answer[1] or b""
    cdef const uint8_t *head = <const uint8_t *> PyBytes_AS_STRING(data)
    cdef dict fields
    if len(data) >= RESULT_HEAD and head[0] in STATUSES and head[1] < len(FLAGS):
        result = new_object(Result)
        fields = result.__dict__
        fields["status"] = STATUSES[head[0]]
        fields["flags"] = FLAGS[head[1]]
        fields["revision"] = load_le64(head + 2)
        fields["number"] = load_le64(head + 10)
        fields["body"] = data[RESULT_HEAD:]
        return result
    try:
        return Result.decode(data)
    except InvalidArgument as error:
        raise invalid_answer(error) from None


cdef object decoded(object decode, object answer):
    try:
        return decode(answer[1] or b"")
    except InvalidArgument as error:
        raise invalid_answer(error) from None


cdef class BaseBackend:
    """The compiled part of :class:`~quorate.client.native.NativeBackend`. All threads may use it."""

    cdef ClientSession shared  # for writes without a session of their own; None at first, after a fork, and after close()

    def _remember_default_session(self, ClientSession session):
        with cython.critical_section(self):
            _previous, self.shared = self.shared, session  # released after the critical section

    cdef ClientSession open_default_session(self):
        """Return the session for writes without one of their own, or None unless it is open in this process."""
        with cython.critical_section(self):
            session = self.shared
        if session is not None and atomic_load8(&session.native.state) == CLIENT_SESSION_OPEN and session.alive():
            return session
        return None

    def direct_session(self, bytes command not None):
        """See :class:`~quorate.client.backend.Backend`."""
        if len(command) > VALUE_BYTES_DEFAULT:
            return None
        session = self.open_default_session()
        if session is not None:
            return session
        self._check_open()
        return self._default_session()

    def write(self, bytes command not None, double timeout, client_session=None):
        """See :class:`~quorate.client.backend.Backend`."""
        cdef double seconds_left = timeout
        cdef uint64_t sent_at
        if self._closed:
            self._check_open()  # raises
        if len(command) > VALUE_BYTES_DEFAULT:
            too_large = yield from self._too_large(command, timeout)
            if too_large is not None:
                raise too_large
        if client_session is not None:
            return decode_result((yield client_session.submit(command, timeout)))
        sent_at = clock_microseconds()
        while True:
            session = <object> self.open_default_session() or self._default_session()
            try:
                return decode_result((yield session.submit(command, seconds_left)))
            except SessionLost as lost:
                seconds_left = timeout - seconds_since(sent_at)
                self._check_repeatable(session, lost, seconds_left)

    def has_unsettled_writes(self):
        """Return whether a write of the shared session may still be applied, which a later transaction would wait for."""
        with cython.critical_section(self):
            session = self.shared
        if session is None:
            return bool(self._pools.get(0.0))
        # In this order: the loop sets the flag before it releases a request.
        return reference_count(&session.native.references) > IDLE_REFERENCES or atomic_load8(&session.native.has_commands) != 0

    def _query(self, bytes body not None, decode, double timeout):
        """Return the decoded answer to a query."""
        cdef uint64_t sent_at = clock_microseconds()
        if self._closed:
            self._check_open()  # raises
        engine = self._engine()
        try:
            answer = yield engine.ask(REQUEST_QUERY, body, max(timeout, 0.0))
        except QuorateError as error:
            answer = yield from self._query_again(error, body, timeout - seconds_since(sent_at))
        return decoded(decode, answer)

    def barrier(self, double timeout):
        """See :class:`~quorate.client.backend.Backend`."""
        cdef uint64_t sent_at = clock_microseconds()
        while True:
            if self._closed:
                self._check_open()  # raises
            engine = self._engine()
            try:
                return (yield engine.barrier(max(timeout - seconds_since(sent_at), 0.0)))[0]
            except QuorateError as error:
                pause = self._pause_before_retry(error, timeout - seconds_since(sent_at))
            yield pause

    def get(self, bytes key not None, bint local, double timeout):
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._query(query_for(key, local), decode_key, timeout))[1]

    def get_together(self, list keys not None, bint local, double timeout):
        """See :class:`~quorate.client.backend.Backend`."""
        try:
            return (yield from self._query(query_for_many(keys, local), decode_keys, timeout))
        except QuorateError as error:
            self._explain_refused_keys(error)
            raise

    def get_many(self, list keys not None, double timeout):
        """Make one attempt at a linearizable read of each key, and return the row or None for each.

        The answers usually arrive together, so this flow is resumed once, and not for each key.
        """
        cdef list replies = [], rows = []
        self._check_open()
        engine = self._engine()
        for key in keys:
            replies.append(engine.ask(REQUEST_QUERY, query_for(key, False), max(timeout, 0.0)))
        while replies:
            reply = replies.pop()  # wait for the last one first; by then the others probably have answers
            answer = reply.wait(0.0) if reply.done else (yield reply)
            rows.append(decoded(decode_key, answer)[1])
        rows.reverse()
        return rows


cdef class BaseEmbeddedBackend(BaseBackend):
    """The compiled part of :class:`~quorate.client.embedded.EmbeddedBackend`."""

    cpdef copy(self):
        """See :class:`~quorate.client.backend.Backend`. After None, :meth:`get` waits for the copy or raises."""
        run, reader = self.node._run, self._reader
        is_usable = run is not None and run.reader is reader and run.alive and run.failed is None
        return reader if is_usable and not self._closed else None

    def _fresh_reader(self, bint local, double timeout):
        """Return a reader of the node's copy, once the copy is new enough (dissertation §6.4)."""
        cdef uint64_t sent_at = clock_microseconds()
        run, reader = self.node._run, self.copy()
        if reader is not None and local:
            return reader
        if reader is not None and run is not None and run.reader is reader and not self._unverified:
            try:
                yield run.barrier(max(timeout, 0.0))
            except QuorateError as error:
                yield self._pause_before_retry(error, timeout - seconds_since(sent_at))
            else:
                if self.node._run is run:  # otherwise the node was restarted, and the answer may be from before
                    return reader
            timeout = max(timeout - seconds_since(sent_at), 0.0)
        return (yield from self._wait_for_reader(local, timeout))

    def get(self, bytes key not None, bint local, double timeout):
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(local, timeout)).get(key)

    def get_together(self, list keys not None, bint local, double timeout):
        """See :class:`~quorate.client.backend.Backend`."""
        return (yield from self._fresh_reader(local, timeout)).get_many(keys)


@cython.final
cdef class CopyingReader:
    """Reads a store, and returns rows that stay valid in a forked child, which gives up the memory of a shared node."""

    cdef object reader

    def __init__(self, reader):
        self.reader = reader

    def has_reached(self, reader, revision):
        """Return whether this stands for that reader, and its store has that revision."""
        return self.reader is reader and reader.revision >= revision

    @property
    def revision(self):
        return self.reader.revision

    def get(self, key):
        row = self.reader.get(key)
        return None if row is None else row.__copy__()

    def get_many(self, keys):
        revision, rows = self.reader.get_many(keys)
        return revision, [None if row is None else row.__copy__() for row in rows]

    def range(self, start, end, *, limit=0):
        rows, more = self.reader.range(start, end, limit=limit)
        return [row.__copy__() for row in rows], more

    def count(self, start, end):
        return self.reader.count(start, end)


@cython.final
cdef class LoopAnswers:
    """Delivers the answers of native engines to the tasks of one event loop. Only the thread of that loop may use it."""

    cdef readonly object loop
    cdef readonly Completions completions
    cdef Cork cork
    cdef Py_ssize_t delivering  # how many answers the running call of deliver() has taken; otherwise 0
    cdef unsigned long thread, generation  # where that call runs

    def __init__(self, loop):
        self.loop, self.completions, self.cork = loop, Completions(), Cork()

    cdef bint is_of_running_loop(self) except -1:
        # A task that deliver() has resumed need not ask asyncio.
        if self.delivering and self.thread == <unsigned long> PyThread_get_thread_ident() and self.generation == generation:
            return True
        return self.loop is get_running_loop()

    cdef int before_sending(self) except -1:
        """Hold back the wake-up of the engine if many requests are in flight. Call `after_sending` next."""
        if len(self.completions.pending) + self.delivering >= CORK_ABOVE:
            self.cork.begin()
            return 1
        return 0

    cdef int after_sending(self, bint is_corked) except -1:
        if is_corked and self.cork.end() and not self.delivering:
            self.loop.call_soon(self.cork.flush)
        return 0

    cdef object future_of(self, object answer):
        future = Future(loop=self.loop)
        if isinstance(answer, PendingReply):
            self.completions.add(<PendingReply> answer, future)
        else:
            answer.attach(self.completions, future)
        return future

    cdef list take_replies(self):
        """Return the replies that were answered since the last call, oldest first."""
        cdef list replies = []
        cdef Request *request = self.completions.take_answered()
        cdef Request *following
        while request != NULL:
            following = request.next
            replies.append(<object> request.handle)
            self.completions.pending.discard(<object> request.handle)
            request_release(request)
            request = following
        return replies

    def deliver(self):
        """Resume the tasks whose answers have arrived, and then wake the engine once for their next requests.

        These requests share one message and one log sync. Sending them in smaller groups is no faster, although the cluster
        could start earlier.
        """
        # asyncio's warning about a slow callback should name the task. With nest_asyncio, a task may run the loop again,
        # which could then not call this function.
        cdef bint at_once = not (self.loop.get_debug() or hasattr(self.loop, "_nest_patched"))
        cdef list replies = self.take_replies()
        self.thread, self.generation = PyThread_get_thread_ident(), generation
        self.delivering = len(replies)
        replies.reverse()
        try:
            # Each reply is freed before the next task allocates. So the garbage collector sees no growth, and does not run.
            while replies:
                complete(<PendingReply> replies.pop(), at_once)
        finally:
            self.delivering = 0
            self.cork.flush()
            while replies:  # a task has raised KeyboardInterrupt or SystemExit; the others continue when the loop runs again
                complete(<PendingReply> replies.pop(), False)


cdef int complete(PendingReply reply, bint at_once) except -1:
    """Complete the future of a reply, unless it was canceled. With ``at_once``, resume its task in this call.

    A future would schedule the task with ``call_soon``, which costs half as much as the rest of a put. To avoid that, this
    function reads the private attribute ``_callbacks``. A future without it is completed in the usual way.
    """
    future, reply.attached = reply.attached, None
    if future.done():
        return 0
    try:
        if reply.request.outcome != OUTCOME_DONE:
            future.set_exception(reply.error())
            return 0
        value = reply.value()
    except Exception as error:
        future.set_exception(error)
        return 0
    if at_once and type(future) is LaunchedFlow:
        (<LaunchedFlow> future).resume(value)
        return 0
    callbacks = getattr(future, "_callbacks", None) if at_once else None
    if not callbacks or len(callbacks) != 1:
        future.set_result(value)
        return 0
    resume, context = callbacks[0]
    future.remove_done_callback(resume)
    future.set_result(value)
    context.run(resume, future)
    return 0


cdef object resume_flow(object flow, object value, bint *has_ended):
    """Return the next step of a flow, or its result. Unlike ``flow.send``, this creates no StopIteration."""
    cdef PyObject *returned = NULL
    has_ended[0] = PyIter_Send(flow, value, &returned) == PYGEN_RETURN
    step = <object> returned
    Py_DECREF(step)
    return step


@cython.final
@cython.internal
cdef class LaunchedFlow:
    """A flow without a task. It takes the place of a future for the reply that it waits for."""

    cdef object flow, loop, variables
    cdef BaseRunner runner

    cpdef advance(self, value, error):
        cdef bint has_ended = False
        try:
            step = resume_flow(self.flow, value, &has_ended) if error is None else self.flow.throw(error)
        except StopIteration:
            return
        if has_ended:
            return
        if isinstance(step, Pause):
            get_running_loop().call_later(step.seconds, (<object> self).advance, None, None)
            return
        cdef LoopAnswers answers = self.runner.current_answers()
        if isinstance(step, PendingReply):
            self.loop, self.variables = answers.loop, PyContext_CopyCurrent()
            answers.completions.add(<PendingReply> step, self)
        else:
            answers.future_of(step).add_done_callback(self.follow)

    cdef resume(self, object value):
        variables = self.variables
        PyContext_Enter(variables)
        try:
            self.advance(value, None)
        finally:
            PyContext_Exit(variables)

    def follow(self, future):
        error = future.exception()
        self.advance(future.result() if error is None else None, error)

    def done(self):
        return False

    def set_result(self, value):
        self.loop.call_soon((<object> self).advance, value, None, context=self.variables)

    def set_exception(self, error):
        self.loop.call_soon((<object> self).advance, None, error, context=self.variables)


async def rest_if_over_in_loop():
    """Never return in a daemon thread at the end of the interpreter; see :mod:`quorate.engine.shutdown`."""
    if is_over():
        await get_running_loop().create_future()


cdef bint is_first_wait(object step) except -1:
    """Whether this is a read that no task has waited for. Its sender may have answered it, and other tasks need turns too."""
    cdef PendingReply reply
    if not isinstance(step, PendingReply):
        return False
    reply = <PendingReply> step
    return reply.request.handle == NULL and reply.request.kind <= REQUEST_AWAIT


cdef object take_step(object step):
    """Wait in this thread, as :func:`quorate.client.flow.run` does."""
    if isinstance(step, Pause):
        return sleep_in_thread(step.seconds)
    wait = flows.wait_in_greenlet
    return step.wait() if wait is None else wait(step, None)


cdef object direct_command(object core, object operation, object fence, object client_session):
    """Return the command of a write that needs no flow, or None."""
    if client_session is not None or core.starts.is_holding:
        return None
    return operation.command(core.prefix, None if fence is None else fence_of(fence, core.prefix))


cdef class BaseThreadRunner:
    """The compiled part of :class:`~quorate.recipes.context.ThreadRunner`."""

    cpdef run(self, flow):
        """Return the result of a flow. The flow has ended when this returns, however the wait ended."""
        cdef bint has_ended = False
        try:
            step = resume_flow(flow, None, &has_ended)
            while not has_ended:
                try:
                    value = take_step(step)
                except BaseException as error:
                    step = flow.throw(error)
                else:
                    step = resume_flow(flow, value, &has_ended)
        except StopIteration as end:
            return end.value
        except QuorateError:
            rest_if_over()
            raise
        return step

    def write(self, core, operation, fence, client_session, timeout):
        """Return what ``core.write`` would. In the client's shared session, this needs no flow unless it fails."""
        cdef uint64_t sent_at = clock_microseconds()
        command = direct_command(core, operation, fence, client_session)
        if command is not None:
            timeout = core.timeout if timeout is None else core.seconds(timeout)
            session = core.backend.direct_session(command)
            if session is None:
                return operation.outcome(self.run(core.backend.write(command, timeout)))
            try:
                return operation.outcome(take_step(session.submit(command, timeout))[1])
            except QuorateError as error:
                rest_if_over()
                if not isinstance(error, SessionLost):
                    raise
                timeout -= seconds_since(sent_at)
                check_repeatable(error, timeout)
        return self.run(core.write(operation, timeout, fence, client_session))


cdef class BaseRunner:
    """The compiled part of :class:`~quorate.client.runner.AsyncRunner`."""

    cdef public LoopAnswers _answers  # None until the first request, and after close()
    cdef Py_ssize_t rows_read

    cdef LoopAnswers current_answers(self):
        if self._answers is None or not self._answers.is_of_running_loop():
            self._attach_to_loop()
        return self._answers

    def is_turn_over(self, Py_ssize_t rows):
        """Count the rows of a local read, which may not have waited. Return whether the task should let others run now."""
        self.rows_read += rows + 1
        if self.rows_read < ROWS_PER_TURN:
            return False
        self.rows_read = 0
        return True

    def launch(self, flow):
        """Run a flow that handles its own errors and is never canceled. Its first request is sent at once.

        This is cheaper than ``start``, because the flow gets no task.
        """
        cdef LaunchedFlow launched = LaunchedFlow.__new__(LaunchedFlow)
        launched.flow, launched.runner = flow, self
        launched.advance(None, None)

    async def run(self, flow, step=None):
        """Run a flow, and return its result. Canceling the task raises CancelledError inside the flow.

        ``step`` is the first step, if the caller has already taken it from the flow.
        """
        cdef LoopAnswers answers = self.current_answers()
        cdef bint has_ended = False, is_corked
        try:
            if step is None:
                is_corked = answers.before_sending()
                try:
                    step = resume_flow(flow, None, &has_ended)
                finally:
                    answers.after_sending(is_corked)
            while not has_ended:
                try:
                    if isinstance(step, Pause):
                        value = await sleep(step.seconds)
                    elif step.done and not is_first_wait(step):
                        value = step.wait(0.0)
                    else:
                        value = await answers.future_of(step)
                except BaseException as error:
                    step = flow.throw(error)
                else:
                    step = resume_flow(flow, value, &has_ended)
        except StopIteration as end:
            return end.value
        except QuorateError:
            await rest_if_over_in_loop()
            raise
        return step

    async def write(self, core, operation, fence, client_session, timeout):
        """Like :meth:`BaseThreadRunner.write`."""
        cdef LoopAnswers answers
        cdef uint64_t sent_at = clock_microseconds()
        cdef bint is_corked
        command = direct_command(core, operation, fence, client_session)
        if command is not None:
            timeout = core.timeout if timeout is None else core.seconds(timeout)
            session = core.backend.direct_session(command)
            if session is None:
                return operation.outcome(await self.run(core.backend.write(command, timeout)))
            answers = self.current_answers()
            try:
                is_corked = answers.before_sending()
                try:
                    reply = session.submit(command, timeout)
                finally:
                    answers.after_sending(is_corked)
                return operation.outcome((await answers.future_of(reply))[1])
            except QuorateError as error:
                await rest_if_over_in_loop()
                if not isinstance(error, SessionLost):
                    raise
                timeout -= seconds_since(sent_at)
                check_repeatable(error, timeout)
        return await self.run(core.write(operation, timeout, fence, client_session))
