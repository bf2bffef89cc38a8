"""The slots that this worker owns, and the activations in them.

``core/dispatching.pxi`` passes a call to its activation. This file serves calls without an activation, or for a moving
slot.

Keys of sharded components are activated by their first call and deactivated when they are idle. Singletons and daemons
are active as long as this worker owns their slot.
"""

from __future__ import annotations

import asyncio
import functools
import heapq
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias, final

from quorate.app.calling.caller import Caller
from quorate.app.core._core import FLOOD_SHARE, BaseHost
from quorate.app.core.records.failures import MovedTo
from quorate.app.core.records.slots import Claim, SlotId
from quorate.app.core.records.wire import Call, SendAnswer
from quorate.app.delivery import reminders
from quorate.app.delivery.dispatcher import Courier
from quorate.app.delivery.inbox import IncomingMessage
from quorate.app.delivery.outbox import Outbox
from quorate.app.delivery.poison import PoisonDetector
from quorate.app.delivery.step_calls import STEP, StepCall
from quorate.app.delivery.work import Chore, Done, Verdict
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition, describe
from quorate.app.model.methods import Method
from quorate.app.placement.watcher import TableWatcher
from quorate.app.runtime.activation import CANCEL_SECONDS, DEACTIVATE_SECONDS, Activation
from quorate.app.runtime.capacity import Line
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.incoming import Cast, Incoming, Stream
from quorate.app.runtime.invocation import Invocation
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.standalone import run_standalone
from quorate.app.state.key import Storage
from quorate.errors import ConfigError, InvalidArgument, Moved, Overloaded, QuorateError, Rejected, Unsupported

__all__ = ["Host"]

PARK_SECONDS: Final = 0.1
"""How long a call waits for its claim to arrive here, if the caller has seen the claim earlier than this worker, or for
the next owner of a slot that is being handed over."""
CAST_PARKS: Final = 100
"""A cast waits this many times as long, because no caller would resend it."""
PARKED_MAX: Final = 10_000
"""The maximum number of parked calls for one slot."""
ACTIVATING_MAX: Final = 64
"""How many keys of one component are activated at a time. The others wait, for example after the loss of a worker."""
SWEEP_SECONDS: Final = 1.0
EVICT_TRIES: Final = 64
"""How many active keys are checked to find an idle one when ``max_active`` is reached."""
RESTART_SECONDS: Final = 1.0
"""Pause before a failed singleton or daemon is activated again."""
HEALTH_SECONDS: Final = 5.0

IdleCheck: TypeAlias = tuple[float, int, SlotId, bytes]
"""When to look at an activation, and its number, slot and key. The garbage collector skips tuples of such values."""

_log = logging.getLogger("quorate.app")


@final
class Host(BaseHost):
    """Serves the calls for the slots in ``owned``."""

    owned: dict[SlotId, OwnedSlot]
    poison: PoisonDetector

    def __init__(
        self,
        definitions: Mapping[str, Definition],
        environment: Environment,
        storage: Storage,
        watcher: TableWatcher,
        caller: Caller,
        provide: Callable[[Definition, Component[Any]], None],
    ) -> None:
        methods = {
            method.path: (
                method,
                environment.capacity.line(name, method.name, "call", uses_thread=method.uses_thread),
                environment.problems.outcomes[name],
            )
            for name, definition in definitions.items()
            for method in definition.methods.values()
        }
        poison = PoisonDetector(self.is_alive, environment.deadlines)
        super().__init__(methods, Incoming, IncomingMessage, environment.tasks.starter, poison)
        self._slot_listeners: list[Callable[[SlotId], None]] = []
        self.active: Final = dict.fromkeys(definitions, 0)
        """Number of active keys of each component."""
        self._lost: dict[SlotId, tuple[int, Claim | None]] = {}
        """The last epoch of each slot that this worker has owned and lost, and the claim of the next owner if it is
        known."""
        self.environment: Final = environment
        self.orphans: Final[dict[SlotId, bool]] = {}
        """The slots of daemons that are gone, with whether this worker should own them; see ``orphans.py``."""
        self.outbox: Final = Outbox(definitions, watcher.table, caller, environment.problems)
        self.courier: Final = Courier(environment, watcher, storage.window, self.outbox, self._remind)
        self._table = watcher.table
        self._storage = storage
        self._caller = caller
        self._provide = provide
        self._definitions = definitions
        self._ending: dict[tuple[SlotId, bytes], asyncio.Future[None]] = {}
        """Deactivations and repairs in progress. A key waits for its own, even if its slot was lost and regained."""
        self._forwarding: set[asyncio.Task[None]] = set()
        self._parked: dict[SlotId, list[Incoming]] = {}
        self._activation_limits = {name: asyncio.Semaphore(ACTIVATING_MAX) for name in definitions}
        self._idle_checks: dict[str, list[IdleCheck]] = {name: [] for name in definitions}
        self._order = itertools.count()
        self._on_activation_failed: Final = functools.partial(self._deactivate, reason="failed")

    # Calls

    def unknown_error(self, call: Call) -> Unsupported:
        """Return the answer to a call of a method that this worker does not have."""
        definition = self._definitions.get(call.method.partition(".")[0])
        known = ", ".join(self._definitions if definition is None else definition.methods) or "none"
        return Unsupported(f"this worker has no {call.method}(), only {known}: it runs another version of the app")

    def _new_invocation(
        self, call: Call, method: Method, line: Line, answer: SendAnswer, arrived_at: float
    ) -> Incoming:
        """Return the invocation of a cast, a stream or the step of a workflow."""
        if not call.id:
            return Cast(call, method, line, self.cast_not_run, arrived_at)
        if call.idempotency_key is None or call.extra is None or call.extra.message != STEP:
            return (Stream if method.is_stream else Incoming)(call, method, line, answer, arrived_at)
        return StepCall(call, method, self._message_line(method), answer, arrived_at, self.poison, self._table)

    def _message_line(self, method: Method) -> Line:
        return self.environment.capacity.line(method.component, method.name, "message", uses_thread=method.uses_thread)

    def is_crowded(self, call: Call) -> bool:
        """Return whether many invocations of a call's key wait for the next pass of the event loop."""
        owned = self.owned.get((call.method.partition(".")[0], call.slot))
        activation = None if owned is None else owned.activations.get(call.key)
        return activation is not None and bool(activation.is_crowded)

    def _hold_back(self, owned: OwnedSlot | None, incoming: Incoming) -> bool:
        """Refuse or park a call for a slot that is not settled here. Return False if it is served nevertheless."""
        call = incoming.call
        slot_id = (incoming.method.component, call.slot)
        if not self.is_alive() or (owned is not None and owned.epoch > call.epoch):
            raise self.moved_error(incoming)
        if owned is None or owned.epoch < call.epoch:  # unless it is lost, the caller has seen the claim first
            if call.epoch <= self._lost.get(slot_id, (0, None))[0]:
                raise self.moved_error(incoming)
        elif not owned.closing or len(call.chain) >= owned.nested_from:
            return False
        elif not owned.is_moving:
            raise self.moved_error(incoming)
        self._park(slot_id, incoming)
        return True

    def _activate_for(self, owned: OwnedSlot, incoming: Incoming) -> Activation:
        if owned.is_adopted:
            raise self.moved_error(incoming)
        if incoming.line.pace:
            self._check_line(owned, incoming)
        return self._activate(owned, incoming.call.key)

    def _check_line(self, owned: OwnedSlot, incoming: Incoming) -> None:
        """Refuse a call that cannot start in time, before any work is spent on activating its key."""
        line, timeout = incoming.line, incoming.timeout
        if timeout:
            now = time.monotonic()
            seconds = timeout * FLOOD_SHARE if line.flood.limits(now, timeout) else timeout
            if now + line.expected_wait(0) > incoming.arrived_at + seconds:
                line.flood.add_refusal(now, incoming.arrived_at, timeout)
                owned.definition.extensions.count("overloaded", owned.definition.name)
                raise incoming.overloaded(owned.describe(incoming.call.key), line.bottleneck)

    def moved_error(self, incoming: Incoming) -> Moved:
        """Return the answer to a call for a slot that this worker does not serve."""
        call = incoming.call
        name = incoming.method.component
        text = f"{describe(self._definitions[name], call.key, call.slot)} does not belong to this worker"
        if not self.is_alive():
            text += ", which has lost contact with the cluster; see `quorate status`"
        claim = self._lost.get((name, call.slot), (0, None))[1]
        return Moved(text) if claim is None or claim.epoch <= call.epoch else MovedTo(text, claim)

    def _serve_again(self, invocations: Iterable[Invocation]) -> None:
        """Dispatch again the invocations that have not started."""
        for invocation in invocations:
            try:
                if not isinstance(invocation, Incoming):
                    raise Moved("the key was deactivated")
                self._serve(invocation)
            except QuorateError as error:  # noqa: PERF203
                invocation.fail(error)

    def _park(self, slot_id: SlotId, incoming: Incoming) -> None:
        """Let a call wait until the slot is owned or given up."""
        parked = self._parked.get(slot_id)
        if parked is None:
            parked = self._parked[slot_id] = []
            self.environment.tasks.loop.call_later(PARK_SECONDS, self._refuse_parked, slot_id, parked, CAST_PARKS)
        if len(parked) < PARKED_MAX:
            parked.append(incoming)
        else:
            incoming.fail(self.moved_error(incoming))

    def _refuse_parked(self, slot_id: SlotId, parked: list[Incoming], parks_left: int) -> None:
        if self._parked.get(slot_id) is not parked:
            return
        for incoming in parked:
            if incoming.call.id or not parks_left:
                incoming.fail(self.moved_error(incoming))
        parked[:] = [incoming for incoming in parked if not incoming.is_answered]
        if parked:
            self.environment.tasks.loop.call_later(PARK_SECONDS, self._refuse_parked, slot_id, parked, parks_left - 1)
        else:
            del self._parked[slot_id]

    # Casts

    def cast_not_run(self, call: Call, error: QuorateError) -> None:
        """Pass a cast on to the next owner of its slot, or log and count that it is dropped."""
        if isinstance(error, Moved) and len(self._forwarding) < PARKED_MAX:
            task = self.environment.tasks.start(self._forward(call))
            self._forwarding.add(task)
            task.add_done_callback(self._forwarding.discard)
        else:
            self._drop_cast(call, str(error))

    async def _forward(self, call: Call) -> None:
        try:
            await self._caller.forward(call, self._methods[call.method][0])
        except QuorateError as error:
            self._drop_cast(call, str(error))
        except asyncio.CancelledError:
            self._drop_cast(call, "its worker stopped")
            raise

    def _drop_cast(self, call: Call, reason: str) -> None:
        component, _, method = call.method.partition(".")
        definition = self._definitions.get(component)
        if definition is None:
            _log.warning("%s() was dropped: %s", call.method, reason)
        else:
            self.environment.problems.count(
                "dropped", definition, describe(definition, call.key, call.slot), method, reason
            )

    # Invocations that the worker starts

    async def _remind(self, chore: Chore) -> Verdict:
        if chore.owned.is_adopted or not chore.owned.definition.has_reminders:
            return Done()  # it stays for its own daemon, or for a version of the app that handles it
        return await reminders.deliver(chore, functools.partial(self.invoke, chore.owned, chore.key), self.poison)

    def invoke(self, owned: OwnedSlot, key: bytes, invocation: Invocation) -> None:
        """Run an invocation that the worker itself starts. Raises NotHappened."""
        if owned.closing or not self.is_alive():
            raise Moved(f"{owned.describe(key)} does not belong to this worker any more")
        (owned.activations.get(key) or self._activate(owned, key)).receive_own(invocation)

    # Activations

    def activations(self) -> list[Activation]:
        """Return the activations in all owned slots."""
        return [activation for owned in self.owned.values() for activation in owned.activations.values()]

    def _keep_active(self, owned: OwnedSlot) -> None:
        """Activate a singleton or daemon, unless a call has done so already or the slot is being handed over."""
        if not (owned.closing or owned.activations or owned.is_adopted):
            self._activate(owned, b"")

    def _activate(self, owned: OwnedSlot, key: bytes) -> Activation:
        definition, name = owned.definition, owned.definition.name
        if not definition.is_always_active and definition.slot_of(key) != owned.slot_id[1]:
            raise ConfigError(
                f"{name} has {definition.declaration.slots} slots, and the caller declares another number: restart it "
                "with the current version of the app"
            )
        if self.active[name] >= definition.max_active and not self._evict(name):
            raise Overloaded(
                f"{self.active[name]} keys of {name} are active in this worker, and none of them is idle; raise "
                "max_active, or start more workers"
            )
        component = definition.cls.__new__(definition.cls)
        try:
            component.key = definition.decode_key(key)
        except ValueError as error:
            raise InvalidArgument(
                f"{name}: the key {key!r} cannot be decoded: {error}; the caller declares another key type"
            ) from None
        self._provide(definition, component)
        activation = Activation(self.environment, owned, key, component, self._on_activation_failed, next(self._order))
        activation.begin(self._activation_limits[name], self._ending.get((owned.slot_id, key)))
        owned.activations[key] = activation
        self.active[name] += 1
        if not definition.is_always_active:
            due = activation.used_at + definition.passivate
            checks = self._idle_checks[name]
            heapq.heappush(checks, (due, activation.number, owned.slot_id, key))
            if len(checks) > 2 * self.active[name] + EVICT_TRIES:  # most belong to instances that were replaced
                checks[:] = [check for check in checks if self._find_active(check) is not None]
                heapq.heapify(checks)
        return activation

    def _find_active(self, check: IdleCheck) -> Activation | None:
        """Return the activation of a check, unless it is ending or has ended."""
        _, number, slot_id, key = check
        owned = self.owned.get(slot_id)
        activation = None if owned is None else owned.activations.get(key)
        return None if activation is None or activation.number != number or activation.ending else activation

    def _deactivate(self, activation: Activation, reason: str, deadline: float | None = None) -> None:
        """End an activation, unless it is ending. Calls that arrive in the meantime go to the next one."""
        owned, id = activation.owned, (activation.owned.slot_id, activation.key)

        def ended(task: asyncio.Future[None]) -> None:
            if self._ending.get(id) is task:
                del self._ending[id]
            del owned.activations[activation.key]
            self._serve_again(activation.take_waiting())
            if owned.definition.is_always_active and not owned.closing:
                self.environment.tasks.loop.call_later(RESTART_SECONDS, self._keep_active, owned)

        if activation.ending is None:
            self.active[owned.definition.name] -= 1
            self._ending[id] = activation.end(reason, deadline)
            self._ending[id].add_done_callback(ended)

    async def between_instances(
        self, owned: OwnedSlot, key: bytes, change: Callable[[], Awaitable[None]], start_by: float
    ) -> None:
        """Deactivate a key when its running calls have ended, and make a change before its next instance starts.

        Raises Rejected if the key is still busy at ``start_by``.
        """

        async def wait_for_turn(task: asyncio.Future[None]) -> None:
            await asyncio.wait([task], timeout=start_by - time.monotonic())
            if not task.done():
                raise Rejected(f"{owned.describe(key)} is busy, so nothing was changed: try a longer --timeout")

        def release(_: object = None) -> None:
            gate.set_result(None)
            if self._ending.get(id) is gate:
                del self._ending[id]

        while (activation := owned.activations.get(key)) is not None and activation.ending is None:
            if activation.activating is None:
                self._deactivate(activation, "changed")
            else:  # ending it now would fail the calls that wait for it
                await wait_for_turn(activation.activating)
        id = (owned.slot_id, key)
        predecessor = self._ending.get(id)
        gate = self._ending[id] = self.environment.tasks.loop.create_future()
        try:
            if predecessor is not None:
                await wait_for_turn(predecessor)
            await change()
        finally:
            if predecessor is None:
                release()
            else:
                predecessor.add_done_callback(release)

    async def passivate(self) -> None:
        """Deactivate keys that have been idle for as long as their component declares. Never returns."""
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            now = time.monotonic()
            for name, checks in self._idle_checks.items():
                idle_seconds = self._definitions[name].passivate
                while checks and checks[0][0] <= now:
                    check = heapq.heappop(checks)
                    if (activation := self._find_active(check)) is None:
                        continue
                    if activation.is_busy or activation.used_at + idle_seconds > now:
                        due = max(activation.used_at + idle_seconds, now + SWEEP_SECONDS)
                        heapq.heappush(checks, (due, *check[1:]))
                    else:
                        self._deactivate(activation, "idle")

    def _evict(self, name: str) -> bool:
        """Deactivate one of the least recently used idle keys. Returns whether there was one."""
        checks = self._idle_checks[name]
        busy: list[IdleCheck] = []
        is_evicted = False
        while checks and len(busy) < EVICT_TRIES and not is_evicted:
            check = heapq.heappop(checks)
            if (activation := self._find_active(check)) is None:
                continue
            if activation.is_busy:
                busy.append(check)
                continue
            self._deactivate(activation, "idle")
            is_evicted = True
        for check in busy:
            heapq.heappush(checks, check)
        return is_evicted

    async def health(self) -> dict[str, str]:
        """Call ``health()`` of the active components that define it. Returns the errors by component."""
        asked = [
            activation
            for activation in self.activations()
            if activation.is_open and type(activation.component).health is not Component.health
        ]
        runtime = self.environment.runtime
        errors = await asyncio.gather(
            *(run_standalone(runtime, None, f"{one}: health()", one.component.health, HEALTH_SECONDS) for one in asked)
        )
        return {
            repr(activation): f"{error.type}: {error.text}"
            for activation, error in zip(asked, errors, strict=True)
            if error is not None
        }

    # Slots

    def listen(self, listener: Callable[[SlotId], None]) -> None:
        """Call a function whenever a slot was taken or given up."""
        self._slot_listeners.append(listener)

    def _announce(self, slot_id: SlotId) -> None:
        for listener in self._slot_listeners:
            listener(slot_id)

    def own(self, slot_id: SlotId, epoch: int) -> None:
        """Take over a slot that this worker has claimed."""
        definition = self._definitions[slot_id[0]]
        owned = self.owned[slot_id] = OwnedSlot(definition, slot_id[1], epoch, self._storage, self.courier.written)
        owned.is_adopted = slot_id in self.orphans
        self._announce(slot_id)
        definition.extensions.count("slot_taken", definition.name)
        if definition.state == "store" or definition.has_reminders:
            self.courier.agenda.own(owned)
        if definition.is_always_active:
            self._keep_active(owned)
        self._serve_again(self._parked.pop(slot_id, ()))

    def runs_jobs(self, slot_id: SlotId) -> bool:
        """Return whether a job runs in a slot of this worker."""
        return self.owned[slot_id].running_jobs > 0

    def close(self, owned: OwnedSlot, reason: str, seconds: float) -> asyncio.Future[None]:
        """Start nothing more in a slot, give running calls some seconds, and deactivate its keys.

        The result is done when the slot can be given up. Code that ignores its interruption does not hold it up.
        """
        owned.closing, owned.is_moving = True, reason == "moved"
        self.courier.disown(owned)
        deadline = time.monotonic() + seconds
        self._deactivate_all(owned, reason, deadline)
        if owned.activations:
            return self.environment.tasks.start(self._wait_until_closed(owned, reason, deadline))
        closed = self.environment.tasks.loop.create_future()
        closed.set_result(None)
        return closed

    def _deactivate_all(self, owned: OwnedSlot, reason: str, deadline: float) -> None:
        owned.nested_from = math.inf
        for activation in list(owned.activations.values()):
            self._deactivate(activation, reason, deadline)
            self._serve_again(activation.take_waiting())
            if reason == "lost":
                activation.state.refusal = activation.moved()
                activation.interrupt(activation.moved())

    async def _serve_nested_calls(self, owned: OwnedSlot, deadline: float) -> None:
        """Wait for the running calls of a closing slot, which may need other keys of it, or of another closing slot.

        The slot serves only calls that are nested more deeply than its outermost running one. So no call waits for a
        slot that waits for it, and new calls cannot keep the slot open.
        """
        while time.monotonic() < deadline and self.owned.get(owned.slot_id) is owned:
            running = [invocation for activation in owned.activations.values() for invocation in activation.running()]
            if not running:
                return
            depth = owned.nested_from = min(len(invocation.chain) for invocation in running)
            self._serve_again(self._parked.pop(owned.slot_id, ()))
            outermost = [invocation.task for invocation in running if len(invocation.chain) == depth]
            await asyncio.wait(outermost, timeout=deadline - time.monotonic())

    async def _wait_until_closed(self, owned: OwnedSlot, reason: str, deadline: float) -> None:
        await self._serve_nested_calls(owned, deadline)
        for timeout in deadline - time.monotonic(), 2 * CANCEL_SECONDS:
            self._deactivate_all(owned, reason, deadline)
            if owned.activations:
                await asyncio.wait([activation.ending for activation in owned.activations.values()], timeout=timeout)
            for activation in list(owned.activations.values()):
                activation.interrupt(activation.moved())

    def disown(self, owned: OwnedSlot, successor: Claim | None = None) -> None:
        """Give up a slot whose claim is gone. Its callers get Moved, with the next claim if it is known."""
        if self.owned.get(owned.slot_id) is owned:
            del self.owned[owned.slot_id]
            self._announce(owned.slot_id)
            self._lost[owned.slot_id] = (owned.epoch, successor)
            self.environment.problems.disown(owned.slot_id)
            owned.definition.extensions.count("slot_moved" if owned.is_moving else "slot_lost", owned.definition.name)
            self._serve_again(self._parked.pop(owned.slot_id, ()))

    def drop_all(self) -> None:
        """Give up all slots and interrupt their calls, because the session is lost."""
        for owned in list(self.owned.values()):
            self.disown(owned)
            self.close(owned, "lost", DEACTIVATE_SECONDS)

    async def stop(self) -> None:
        """Refuse the calls that still wait, and give casts a moment to reach the next owners."""
        for slot_id, parked in list(self._parked.items()):
            self._refuse_parked(slot_id, parked, 0)
        if self._forwarding:
            await asyncio.wait(self._forwarding, timeout=CANCEL_SECONDS)
