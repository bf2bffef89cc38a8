"""Outgoing calls that are nested, have to wait or have failed, and streams and broadcasts.

The path of a call is the state machine in ``core/caller/outgoing.pxi``.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
import time
import weakref
from collections.abc import AsyncGenerator, Sequence
from typing import Any, Final, NoReturn, final

import msgspec

from quorate._process.forks import after_fork
from quorate.app.calling.home_loop import HomeLoop
from quorate.app.calling.observed import ObservedCalls
from quorate.app.calling.origin import origin_of
from quorate.app.calling.outage_wait import OutageWait, begin_outage_wait
from quorate.app.calling.pacing import START_OF_EXECUTE, Pacer
from quorate.app.calling.reference import Calls, Reference, add_reference, reference_class
from quorate.app.calling.servers import Servers
from quorate.app.common.durations import CALL_TIMEOUT, DefaultTimeout
from quorate.app.common.entropy import random_id
from quorate.app.common.transient import is_transient
from quorate.app.core._core import BaseCaller, Outgoing, StepContext
from quorate.app.core.records.call_id import CallId, fingerprint
from quorate.app.core.records.failures import ActivationFailed, FailedInOutage, MovedTo, decode_error
from quorate.app.core.records.slots import Claim, Slot, place_of
from quorate.app.core.records.wire import CREDITS, PING, Call, End, Extra, Failure, HandOver, Message, Publish, Reply
from quorate.app.model.context import MAYBE_WAITING, Context, current, read_only_refusal
from quorate.app.model.definition import Definition
from quorate.app.model.extensions import Extensions
from quorate.app.model.methods import RETENTION_SECONDS, Method
from quorate.app.model.outages import SILENT_SECONDS
from quorate.app.model.topics import matches
from quorate.app.placement.table import NOT_DEDICATED, Table, advise_worker
from quorate.app.placement.watcher import TableWatcher
from quorate.app.transport.peers import Answer, Peer, Peers
from quorate.client.reporting.frames import hide_own_locals
from quorate.errors import (
    AccessDenied,
    CallCycle,
    CallFailed,
    ConfigError,
    ConnectionLost,
    Indeterminate,
    InvalidArgument,
    Moved,
    NotHappened,
    Overloaded,
    QuorateError,
    RequestTimeout,
    TooLate,
    Unreachable,
)

__all__ = ["Caller"]

MOVED_SECONDS: Final = 0.1
"""How long a caller waits for a new claim of a slot before it tries again."""
PUBLISH_SECONDS: Final = 5.0
FORWARD_SECONDS: Final = 30.0
"""How long a cast waits for the next owner of its slot."""
CONNECT_SECONDS: Final = 1.5
"""How long a request to a task waits for a connection, if another worker could serve it."""
HAND_OVER_SECONDS: Final = 2.0
"""How long the next owner of slots may take to claim them."""

_epochs_decoder: Final = msgspec.msgpack.Decoder(tuple[int, ...])
_callers: Final[weakref.WeakSet[Caller]] = weakref.WeakSet()


@final
class Caller(BaseCaller):
    """Makes the calls of this process."""

    _table: Table
    _extensions: Extensions

    def __init__(self, watcher: TableWatcher, peers: Peers, extensions: Extensions) -> None:
        super().__init__(random_id(8), watcher.table, peers.by_worker, extensions)
        self._loop = asyncio.get_running_loop()
        self.home: Final = HomeLoop()
        self._watcher = watcher
        self._peers = peers
        self._servers = Servers(watcher.table, peers)
        self._pacer = Pacer()
        self._pacer_of_attempts = Pacer()
        """The requests of attempts keep their turns during an outage, so other requests must not wait behind them."""
        self._checked_changes = 0
        watcher.listen(self._check_peers)
        _callers.add(self)

    def end(self, reason: str) -> None:
        """Make no more calls. References may outlive the app, and their calls raise ConfigError with this reason."""
        self._ended = self.home.ended = reason

    def _check_peers(self) -> None:
        if self._checked_changes != self._table.placement_changes:
            self._checked_changes = self._table.placement_changes
            self._peers.check(self._routes)

    def _routes(self) -> set[str]:
        return set(self._table.routes.values())

    # Calls

    def _reference_class(self, definition: Definition) -> type[Reference]:
        return reference_class(definition)

    def calls(self) -> Calls:
        """Return the target of a reference's calls: this object, wrapped by the observers if there are any."""
        return ObservedCalls(self, self._extensions) if self._injectors else self

    async def call(
        self, reference: Reference, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Any:
        """Call a method and return its result. For a cast, return None once it is sent."""
        outgoing = self._start(reference, method, arguments, named)
        if reference.definition.is_paced and reference.timeout is CALL_TIMEOUT and type(outgoing) is Outgoing:
            return await self._call_paced(outgoing)
        return await outgoing

    async def _call_paced(self, outgoing: Outgoing) -> Any:
        """Make a request to a run or a schedule when it has its turn; see ``pacing.py``."""
        reference, method, line, pacer = outgoing.reference, outgoing.method, None, self._current_pacer()
        if (start := START_OF_EXECUTE.get(method.function.__name__)) is None:
            claim = self.find_owner(reference.definition, reference.slot)
            worker = "" if claim is None else claim.worker
            line, outgoing.turn = pacer.enter(method.component, reference.key, worker, method.name == "start")
        elif not pacer.enter_execute():  # a start returns None, as `execute` does for a run that goes on
            return await self.call(reference, reference.definition.methods[start], outgoing.arguments, outgoing.named)
        is_answered = False
        try:
            result = await outgoing
            is_answered = True
            return result
        except Exception as error:
            is_answered = not is_transient(error)
            raise
        finally:
            pacer.leave(line, reference.key, outgoing.turn, is_answered)

    def _current_pacer(self) -> Pacer:
        return self._pacer_of_attempts if type(current.get()) is StepContext else self._pacer

    async def _wait_for_turn(self, outgoing: Outgoing, turn: asyncio.Future[float]) -> None:
        deadline = _within_invocation(math.inf)
        if (wait := outgoing.outage_wait) is not None:
            while wait.seconds_left and not turn.done():
                await asyncio.wait([turn], timeout=min(wait.seconds_left, CALL_TIMEOUT))
            if not turn.done() and wait.detector.is_recent:
                deadline = time.monotonic()
        if deadline < math.inf:
            await asyncio.wait([turn], timeout=deadline - time.monotonic())
        if turn.done() or deadline == math.inf:
            deadline = min(deadline, await turn)
        outgoing.call.seconds = deadline - time.monotonic() if turn.done() else 0.0
        if outgoing.call.seconds <= 0:
            outgoing.refusal = Unreachable(
                f"{outgoing.method.shown} was not sent, because its worker did not answer the requests before it in "
                f"time; see `quorate app status {outgoing.reference.definition.app.name}`"
            )

    def _is_in_burst(self, outgoing: Outgoing) -> bool:
        reference = outgoing.reference
        is_paced = reference.definition.is_paced and reference.timeout is CALL_TIMEOUT and outgoing.first_deadline > 0
        return bool(is_paced and self._current_pacer().burst_deadline)

    async def _call_from_elsewhere(
        self, reference: Reference, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> Any:
        """Serve a call after the end of the app, or from a thread that has a connection of its own."""
        if self._ended:
            raise ConfigError(f"{reference!r}: {self._ended}")
        return await self.home.move(self.call(reference, method, arguments, named))

    async def _inherit(self, outgoing: Outgoing, context: Context | None) -> None:
        """Complete a call that is nested or has an ``idempotency_key``, and wait for its turn if it has one."""
        reference, method, call = outgoing.reference, outgoing.method, outgoing.call
        call_id = _call_id(context, reference, method) if method.is_exactly_once else None
        if context is not None:
            await self._nest(context, reference, method, call)
        if call_id is not None:
            call.idempotency_key = (call_id.caller, call_id.number, call_id.lowest)
            headers = None if call.extra is None else call.extra.headers
            digest = method.digests.digest(outgoing.arguments, outgoing.named)
            call.extra = Extra(headers, call_id.expires - time.monotonic(), digest)
            call.extra.still_open, call.extra.is_for_message = call_id.still_open, call_id.is_for_message
            call.extra.origin = call_id.origin
            call.extra.shape = method.digests.shape(
                outgoing.arguments, outgoing.named, reference.idempotency_key is None
            )
            if reference.idempotency_key is not None:
                call.extra.request_digest = method.digests.request_digest(outgoing.arguments, outgoing.named)
            outgoing.outer = context
        elif reference.idempotency_key is not None and not method.is_read:
            raise InvalidArgument(f"{method.shown} takes no idempotency_key: declare it with @call(idempotent=True)")
        outgoing.outage_wait = self._begin_outage_wait(context, reference)
        if outgoing.turn is not None:  # only now, so that pacing cannot change the ids of nested calls
            await self._wait_for_turn(outgoing, outgoing.turn)
        if outgoing.outage_wait is not None:
            await _prepare_for_outage(outgoing, outgoing.outage_wait)

    def _begin_outage_wait(self, context: Context | None, reference: Reference) -> OutageWait | None:
        is_in_worker = type(context) is StepContext and context.runtime.loop is self._loop
        return begin_outage_wait(reference.timeout) if is_in_worker else None

    async def _retry(self, outgoing: Outgoing, error: QuorateError) -> None:
        """Return when a call whose attempt has failed may be routed again. Otherwise raise its error."""
        wait = outgoing.outage_wait
        is_from_outage = wait is not None and await _is_refused_by_outage(outgoing.method, error, wait)
        if isinstance(error, CallFailed) and not isinstance(error, ActivationFailed) and not is_from_outage:
            raise error
        # Other requests than starts may be refused for a lasting reason, such as too many unread signals.
        is_crowded_out = isinstance(error, Overloaded if outgoing.method.name == "start" else TooLate)
        if is_from_outage or (is_crowded_out and self._is_in_burst(outgoing)):
            outgoing.refusal = outgoing.refusal if isinstance(outgoing.refusal, Indeterminate) else error
        elif not (outgoing.refusal and isinstance(error, Overloaded) and outgoing.call.seconds < 2 * MOVED_SECONDS):
            # If a retry was refused as Overloaded with almost no time left, keep the earlier error: it names the cause.
            outgoing.refusal = self._check_retry(outgoing.method, error, outgoing.refusal)
        if wait is not None and outgoing.method.is_exactly_once and isinstance(error, (Indeterminate, CallFailed)):
            # Once the receiver has dropped the call's result, a repetition would take effect again.
            assert outgoing.call.extra is not None, "_prepare_for_outage() has set it"
            wait.until = min(wait.until, outgoing.call.sent_at + outgoing.call.extra.retention)
        outgoing.call = copy.copy(outgoing.call)  # a worker in this process may still be using the original
        if isinstance(error, MovedTo) and error.claim.epoch > outgoing.owner.epoch:
            outgoing.successor = error.claim
        else:
            outgoing.successor = None
            await self._wait_for_owner(outgoing)

    def find_owner(self, definition: Definition, slot: Slot) -> Claim | None:
        """Return the claim of a slot. For a task, return one that stands for the worker to ask."""
        return self._servers.choose(definition) if definition.is_task else self._table.claim(definition.name, slot)

    async def _wait_for_owner(self, outgoing: Outgoing) -> None:
        if outgoing.reference.definition.is_task:
            await self._choose_server(outgoing)
        else:
            await self._wait_for_other_claim(outgoing, outgoing.claim)

    async def _wait_for_other_claim(self, outgoing: Outgoing, claim: Claim | None) -> None:
        if claim is not None and self._is_in_burst(outgoing):
            burst_deadline = self._current_pacer().burst_deadline
            outgoing.deadline = self._extend(outgoing.deadline, burst_deadline, outgoing.first_deadline)
        outgoing.deadline = await self._wait_for_claim(
            outgoing.reference, claim, outgoing.refusal, outgoing.deadline, outgoing.first_deadline,
            outgoing.outage_wait,
        )  # fmt: skip

    async def _choose_server(self, outgoing: Outgoing) -> None:
        """Connect to a worker for a request to a task, and make it the request's ``successor``."""
        servers, task = self._servers, outgoing.reference.definition
        failed: Claim | None = outgoing.owner
        if isinstance(outgoing.refusal, Indeterminate):  # see tasks/service/requests.py
            outgoing.call.extra = outgoing.call.extra or Extra()
            outgoing.call.extra.inherited = 1
        while True:
            if failed is not None:
                servers.avoid(failed.worker)
            server = servers.choose(task)
            if failed is not None or server is None or time.monotonic() >= outgoing.deadline:
                if server not in (None, failed) and servers.has_just_failed(server.worker, 2 * MOVED_SECONDS):
                    await asyncio.sleep(MOVED_SECONDS)  # all workers fail, as in an outage
                await self._wait_for_other_claim(outgoing, failed or server)
                if (server := servers.choose(task)) is None:
                    failed = None
                    continue
            outgoing.successor = server
            if not servers.has_alternative(task):
                return
            try:
                seconds = min(outgoing.deadline - time.monotonic(), CONNECT_SECONDS)
                peer = self._peers.by_worker.get(server.worker) or await self._connect(server.worker, seconds)
            except Unreachable as error:
                failed, outgoing.refusal = server, self._check_retry(outgoing.method, error, outgoing.refusal)
            else:
                if peer is not self._peers.here:
                    servers.watch(outgoing, peer)
                return

    def _change_name(self) -> None:
        """Switch to a new caller name. The calls in flight keep the old one.

        Each idempotent call tells its receiver which earlier calls under the same name are finished. The receiver then
        drops their stored results, and refuses late copies. A new name is needed in two cases:

        * A call has ended in doubt, and may still be running. If it were reported as finished, the calls that it makes
          in turn would be refused.
        * More slow calls are open than a call can list, so receivers could not drop the results of later calls.
        """
        self._name, self._idempotent_calls = random_id(8), {}

    def _error_of(self, call: Call, answer: Answer) -> QuorateError:
        """Return the error for an answer that is not a reply."""
        if isinstance(answer, Failure):
            return decode_error(answer)
        if isinstance(answer, QuorateError):
            return answer
        return RequestTimeout(f"{call.method}() did not answer within its timeout; it may or may not have happened")

    def _raise(self, error: QuorateError, reference: Reference) -> NoReturn:
        """Raise the error of a call, or the declared exception that it carries."""
        add_reference(error, reference)
        error.__traceback__ = None  # the framework's own frames would not help the user
        hide_own_locals(error)  # the error's causes have tracebacks too
        declared = self._extensions.exceptions.restore(error) if isinstance(error, CallFailed) else None
        if declared is not None:
            raise declared from error
        if isinstance(error, TooLate):
            raise error from None
        raise error

    async def send_once(self, owner: Claim, calls: Sequence[Call]) -> list[msgspec.Raw | QuorateError]:
        """Send calls together to the owner of their slot, and return the encoded result or the error of each.

        Calls that could not be sent have no outcome. If that is true of the first one, this raises its error.
        """
        for call in calls:
            call.epoch = owner.epoch
        return await self.send_to_worker(owner.worker, calls)

    async def send_to_worker(self, worker: str, calls: Sequence[Call]) -> list[msgspec.Raw | QuorateError]:
        """Like :meth:`send_once`, for calls to several slots of one worker. Each call must carry its slot's epoch."""
        peer = self._peers.by_worker.get(worker) or await self._connect(worker)
        now = time.monotonic()
        futures: list[asyncio.Future[Answer]] = []
        try:
            for call in calls:
                call.sent_at = now
                futures.append(peer.ask(call, now + call.seconds))
        except QuorateError:
            if not futures:
                raise
        try:
            for future in reversed(futures):  # the last one usually ends last, so the task wakes once
                await future
        except asyncio.CancelledError:
            for call in calls:
                peer.forget(call.id)
            raise
        return [
            answer.value if type(answer := future.result()) is Reply else self._error_of(call, answer)
            for call, future in zip(calls, futures, strict=False)
        ]

    async def forward(self, call: Call, method: Method) -> None:
        """Pass a cast that this worker has not started to the next owner of its slot. Raises NotHappened."""
        deadline = time.monotonic() + FORWARD_SECONDS
        while (claim := self._table.claim(method.component, call.slot)) is None or claim.epoch <= call.epoch:
            if time.monotonic() >= deadline:
                raise Unreachable(f"no worker has taken its slot over within {FORWARD_SECONDS:g} s")
            await self._watcher.change(1.0)
        peer = self._peers.by_worker.get(claim.worker) or await self._connect(claim.worker)
        peer.tell(msgspec.structs.replace(call, epoch=claim.epoch, sent_at=0.0))

    async def _nest(self, context: Context, reference: Reference, method: Method, call: Call) -> None:
        """Give a nested call the deadline and the chain of the running invocation. Raises CallCycle."""
        if not (method.is_read or method.is_stream) and (refusal := read_only_refusal(context)):
            raise refusal
        await _prepare_effect(context, changes_state=not method.is_read)
        if context.deadline is not None and not method.is_stream:
            call.seconds = min(call.seconds, context.deadline - time.monotonic())
        if method.is_cast or not context.chain or context.runtime.extensions is not self._extensions:
            return
        call.chain = context.chain
        if context.task is not None and context.task is not asyncio.current_task():
            call.chain = tuple(MAYBE_WAITING + link.removeprefix(MAYBE_WAITING) for link in context.chain)
        elif repr(reference) in context.chain:
            chain = " → ".join(link.removeprefix(MAYBE_WAITING) for link in (*context.chain, repr(reference)))
            raise CallCycle(f"{method.shown} would wait for itself: {chain}. Pass the value on, or make it a @cast")

    def _check_retry(self, method: Method, error: QuorateError, earlier: QuorateError | None) -> QuorateError:
        """Return the error to raise at the deadline. Raises it now if the call must not be sent again."""
        indeterminate = earlier if isinstance(earlier, Indeterminate) else None  # an earlier attempt may have happened
        if isinstance(error, (Moved, Unreachable)) or (isinstance(error, Indeterminate) and method.idempotent):
            return indeterminate or error
        if indeterminate is not None and isinstance(error, (CallFailed, Overloaded)):
            return indeterminate  # only a retry that reaches the method can reveal the outcome
        if indeterminate is not None:
            raise type(indeterminate)(f"{indeterminate}; its repetition was refused: {error}") from None
        raise error

    async def _wait_for_claim(
        self, reference: Reference, claim: Claim | None, refusal: QuorateError | None, deadline: float,
        first_deadline: float, wait: OutageWait | None,
    ) -> float:  # fmt: skip
        """Wait briefly for the slot's owner to change, and return the call's new deadline. Raises once it has passed.

        A default timeout restarts after each wait for a new owner. The default is no longer than a worker's lease, so
        without the restart, the call would time out before a dead worker is replaced. In an attempt, it also restarts
        during an outage.
        """
        restarts_timeout = type(reference.timeout) is DefaultTimeout and self._awaits_owner(reference, claim)
        now = time.monotonic()
        until = deadline if claim is None and refusal is None else min(now + MOVED_SECONDS, deadline)
        while now < until and not self._ended and self.find_owner(reference.definition, reference.slot) == claim:
            await self._watcher.change(until - now)
            now = time.monotonic()
        if restarts_timeout:
            deadline = self._extend(deadline, now + reference.timeout, first_deadline)
        if wait is not None and (now < deadline or await wait.may_repeat()):
            deadline = wait.adjust(deadline, reference.timeout)
        if now >= deadline:
            raise refusal if isinstance(refusal, Indeterminate) else self._explain(reference, refusal)
        if self._ended:
            raise refusal or ConfigError(f"{reference!r}: {self._ended}")
        return deadline

    def _extend(self, deadline: float, wanted: float, first_deadline: float) -> float:
        """Move the deadline of a call with a default timeout toward ``wanted``, as far as such a timeout may grow."""
        return max(deadline, _within_invocation(min(wanted, first_deadline + self._watcher.replacement_seconds)))

    def is_silent(self, name: str) -> bool:
        """Return whether a worker is in the table, but is not connected or answers no pings."""
        worker = self._table.workers.get(name)
        return worker is not None and not self._peers.is_answering(worker.name, worker.route)

    def has_reached_port(self, name: str) -> bool:
        """Return whether there has been a connection to a worker, and the latest one did not need the tunnel."""
        worker = self._table.workers.get(name)
        return worker is not None and worker.route in self._peers.direct_routes

    async def ping(self, name: str, seconds: float) -> bool:
        """Return whether a worker's event loop answers within ``seconds``. Raises an error if nothing was sent."""
        peer = self._peers.by_worker.get(name) or await self._connect(name)
        answer = await peer.ask(Call(0, PING, b"", 0, 0, 0.0, b""), time.monotonic() + seconds)
        return not (answer is None or isinstance(answer, QuorateError))

    def _awaits_owner(self, reference: Reference, claim: Claim | None) -> bool:
        """Return whether a slot awaits an owner: its owner is unreachable, or it has none but a worker can claim it."""
        if claim is not None:
            owner = self._table.workers.get(claim.worker)
            return owner is None or not self._peers.is_answering(owner.name, owner.route)
        return any(
            self._table.may_host(worker, offer)
            for worker in self._table.workers.values()
            if (offer := worker.offers.get(reference.definition.name)) is not None
        )

    def _explain(self, reference: Reference, refusal: QuorateError | None) -> QuorateError:
        """Return the error of a call that no worker took. The last refusal says little if no worker is left."""
        name, app = reference.definition.name, reference.definition.app.name
        if self._watcher.outdated_by:
            return Unreachable(f"{reference}: this process does not know the workers: {self._watcher.outdated_by}")
        workers = [worker for worker in self._table.workers.values() if name in worker.offers]
        if not workers:
            return Unreachable(
                f"{reference}: no worker of the app {app} hosts {name}; see `quorate app status {app}`, and start a "
                "worker with `quorate app run MODULE:APP`"
            )
        workers = [worker for worker in workers if worker.offers[name].where != NOT_DEDICATED]
        if reference.definition.is_task:
            return refusal or Unreachable(f"{reference}: no worker answered in time; see `quorate app status {app}`")
        if not workers and not reference.definition.is_internal:
            return Unreachable(f"{reference}: only dedicated workers have {name}; start one without --dedicated")
        missing = [sorted(set(worker.offers[name].where) - set(worker.labels)) for worker in workers]
        if missing and all(missing) and self._table.explain_no_host(name):
            labels = min(missing, key=len)
            return Unreachable(
                f"{reference}: {name} needs a worker with the labels {', '.join(workers[0].offers[name].where)}, and "
                f"none has them; {advise_worker(is_django=self._table.is_django, labels=labels)}"
            )
        return refusal or Unreachable(
            f"{reference}: no worker claimed its slot {reference.slot} in time; see `quorate app status {app}`"
        )

    async def _connect(self, name: str, timeout: float | None = None) -> Peer:
        """Connect to a worker. Raises Unreachable, or AccessDenied if it lacks the required encryption."""
        if self._ended:  # the app has ended since the call began
            raise Unreachable(self._ended)
        worker = self._table.workers.get(name)
        if worker is None:
            raise Unreachable(f"the worker {name} is gone")
        if self._peers.requires_encryption and not worker.encrypted:
            raise AccessDenied(
                f"cannot call the worker {name}: this process encrypts connections between workers, and it does not. "
                "Start all processes of the app with the same encrypt= and a secret of the cluster, or all without one"
            )
        return await self._peers.connect(worker.name, worker.route, timeout)

    # Streams

    async def stream(
        self, reference: Reference, method: Method, arguments: tuple[Any, ...], named: dict[str, Any]
    ) -> AsyncGenerator[Any]:
        """Yield the values of a stream. The reference's timeout applies to each value."""
        if self._ended:
            raise ConfigError(f"{reference!r}: {self._ended}")
        if not self.home.is_here:
            with self.home.reading(self.stream(reference, method, arguments, named)) as read:
                while values := await read():
                    yield values.pop()
            return
        try:
            answers: asyncio.Queue[Answer] = asyncio.Queue()  # bounded by the credits
            peer, call, answer = await self._open_stream(
                reference, method, method.encode_arguments(arguments, named), answers
            )
        except QuorateError as refused:
            self._raise(refused, reference)
        consumed = 0
        try:
            while True:
                if isinstance(answer, End):
                    return
                if not isinstance(answer, Reply):
                    error = self._error_of(call, answer)
                    if isinstance(error, (Moved, Indeterminate)):
                        # Values have been yielded already, so neither "did not happen" nor "no answer" is true.
                        error = ConnectionLost(
                            f"{reference}: the stream {method.name}() was interrupted: {error}; start it again"
                        )
                    self._raise(error, reference)
                yield method.decode_result(answer.value)
                consumed += 1
                if consumed == CREDITS // 2:
                    peer.credit(call.id, consumed)
                    consumed = 0
                try:
                    answer = await asyncio.wait_for(answers.get(), reference.timeout)
                except TimeoutError:
                    raise _no_value(reference, method) from None
        except Exception as failure:
            hide_own_locals(failure)
            raise
        finally:
            peer.forget(call.id)
            del call, answer, answers  # an error report would show the encoded values in these locals

    async def _open_stream(
        self, reference: Reference, method: Method, arguments: bytes, answers: asyncio.Queue[Answer]
    ) -> tuple[Peer, Call, Answer]:
        """Start a stream and wait for its first answer."""
        slot = reference.slot
        now = time.monotonic()
        deadline = first_deadline = now + reference.timeout
        context = current.get()
        extra = Extra(self._extensions.outgoing_headers())
        call = Call(0, method.path, reference.key, slot, 0, 0.0, arguments, extra=extra, signature=method.signature)
        if context is not None:
            await self._nest(context, reference, method, call)
        if (wait := self._begin_outage_wait(context, reference)) is not None:
            await wait.hold_back()
            now, deadline = time.monotonic(), wait.adjust(deadline, reference.timeout)
        refusal: QuorateError | None = None
        while True:
            claim = self.find_owner(reference.definition, slot)
            if claim is not None:
                call = msgspec.structs.replace(call, epoch=claim.epoch, seconds=deadline - now, sent_at=now)
                try:
                    peer = self._peers.by_worker.get(claim.worker) or await self._connect(claim.worker)
                    peer.open(call, answers.put_nowait)
                    answer: Answer = None
                    try:
                        with contextlib.suppress(TimeoutError):
                            answer = await asyncio.wait_for(answers.get(), deadline - now)
                        if isinstance(answer, (Reply, End)):
                            return peer, call, answer
                        raise _no_value(reference, method) if answer is None else self._error_of(call, answer)
                    except BaseException:
                        peer.forget(call.id)
                        raise
                except (NotHappened, Indeterminate) as error:
                    refusal = self._check_retry(method, error, refusal)
            deadline = await self._wait_for_claim(reference, claim, refusal, deadline, first_deadline, wait)
            now = time.monotonic()

    # Broadcasts

    async def broadcast(self, topic: str, value: bytes) -> int:
        """Send a message to all subscribed workers; return how many received it. Raises Overloaded if one has a full
        queue."""
        if self._ended:
            raise ConfigError(self._ended)
        if not self.home.is_here:
            return await self.home.move(self.broadcast(topic, value))
        context = current.get()
        if context is not None:
            if refusal := read_only_refusal(context):
                raise refusal
            await _prepare_effect(context, changes_state=True)
        listening = [
            worker
            for worker in list(self._table.workers.values())
            if any(matches(pattern, topic) for pattern in worker.topics)
        ]
        sends = [self._publish(worker.name, topic, value) for worker in listening]
        outcomes = await asyncio.gather(*sends, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, (Unreachable, ConnectionLost)):
                raise outcome  # a worker that has just died does not count as a subscriber
        return sum(outcome is None for outcome in outcomes)

    async def _publish(self, worker: str, topic: str, value: bytes) -> None:
        message = Publish(0, topic, msgspec.Raw(value), self._extensions.outgoing_headers())
        await self.ask(worker, message, PUBLISH_SECONDS)

    async def hand_over(self, worker: str, message: HandOver) -> Sequence[int]:
        """Let a worker replace the claims of closed slots. Returns the new epochs, and 0 for each slot that it did not
        take. See :class:`HandOver`."""
        answer = await self.ask(worker, message, HAND_OVER_SECONDS * self._table.wait_factor)
        return _epochs_decoder.decode(answer.value) if isinstance(answer, Reply) else ()

    async def ask(self, worker: str, message: Publish | HandOver | Call, seconds: float) -> Message:
        """Send a message to a worker, and return its answer."""
        peer = self._peers.by_worker.get(worker) or await self._connect(worker)
        answer: Answer = None
        future = peer.ask(message, time.monotonic() + seconds)
        try:
            answer = await future
        finally:
            if answer is None:
                peer.forget(message.id)
        if answer is None:
            raise ConnectionLost(f"the worker {worker} did not answer within {seconds:g} s")
        if isinstance(answer, Failure):
            raise decode_error(answer)
        if isinstance(answer, QuorateError):
            raise answer
        return answer


def _within_invocation(deadline: float) -> float:
    """Return ``deadline``, or that of the running invocation if it is earlier."""
    context = current.get()
    return deadline if context is None or context.deadline is None else min(deadline, context.deadline)


async def _prepare_effect(context: Context, *, changes_state: bool) -> None:
    """Wait until the state that an invocation has seen is durable, before it can reach another component."""
    if context.barrier is not None:
        await context.barrier()
    context.has_called |= changes_state


async def _prepare_for_outage(outgoing: Outgoing, wait: OutageWait) -> None:
    """Prepare the call of an attempt, so that it takes effect once if it meets an outage."""
    reference, method, call = outgoing.reference, outgoing.method, outgoing.call
    deadline = time.monotonic() + call.seconds
    if not method.idempotent:  # if the method ran into the outage, it could not be repeated
        await wait.hold_back()
    if deadline > wait.fallback_at and wait.seconds_left > SILENT_SECONDS:  # a silent store would use up all time
        await wait.detector.refresh()
    call.seconds = wait.adjust(deadline, reference.timeout) - time.monotonic()
    if method.is_exactly_once and reference.idempotency_key is None:
        call.extra = call.extra or Extra()
        call.extra.retention = min(wait.seconds_left, RETENTION_SECONDS)


async def _is_refused_by_outage(method: Method, error: QuorateError, wait: OutageWait) -> bool:
    """Return whether an attempt repeats a call after an error that other callers would raise at once."""
    if isinstance(error, CallFailed):  # a nested call may have met the outage
        return bool(method.idempotent and isinstance(error, FailedInOutage) and await wait.may_repeat())
    if isinstance(error, Overloaded):  # the calls that hung in the outage have spoiled the receiver's estimates
        return await wait.may_repeat()
    if isinstance(error, (Moved, Unreachable, Indeterminate)) or not is_transient(error):
        return False
    wait.detector.note_failure()  # only a store raises the remaining errors, and it may refuse nothing but writes
    return bool(wait.seconds_left)


def _call_id(context: Context | None, reference: Reference, method: Method) -> CallId | None:
    """Return the id of an idempotent call that another process may repeat, or else None."""
    outer = None if context is None else context.call_id
    if outer is None and reference.idempotency_key is None:
        return None
    target = fingerprint(method.path, reference.key, place_of(reference.slot))
    if outer is not None and reference.idempotency_key is None:
        return outer.nested(target)
    key = str(reference.idempotency_key).encode(errors="surrogatepass")
    origin = origin_of(context) if outer is None else outer.origin
    return CallId(fingerprint(target, key), 0, 0, time.monotonic() + method.retention, origin=origin)


def _no_value(reference: Reference, method: Method) -> RequestTimeout:
    return RequestTimeout(
        f"{reference}: the stream {method.name}() had no value for {reference.timeout:g} s; pass a longer timeout= to "
        "at() if its values are rare"
    )


def _end_in_child() -> None:
    """End all callers after a fork: the child would write to the connections of its parent."""
    for caller in list(_callers):
        caller.end("the app runs in the parent of this process: connect again after the fork")


after_fork(_end_in_child)
