"""The slots that this worker owns, and the activations in them.

``core/worker/dispatching.pxi`` passes a call to its activation. This file serves calls without one, or for a moving
slot.

Keys of sharded components are activated by their first call and deactivated when they are idle. Singletons and daemons
are active as long as this worker owns their slot.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, final

from quorate.app.calling.caller import Caller
from quorate.app.core._core import FLOOD_SHARE, BaseHost, Line, set_collected, slot_of
from quorate.app.core.records.failures import MovedTo
from quorate.app.core.records.slots import Claim, Slot, SlotId
from quorate.app.core.records.wire import ROW, STEP, Call, SendAnswer
from quorate.app.model.clock import MonotonicClock
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition, describe
from quorate.app.model.methods import Method
from quorate.app.runtime.activation import CANCEL_SECONDS, DEACTIVATE_SECONDS, Activation
from quorate.app.runtime.environment import Environment
from quorate.app.runtime.incoming import Cast, Incoming, Stream
from quorate.app.runtime.invocation import Invocation
from quorate.app.runtime.slot import OwnedSlot
from quorate.app.runtime.timer_heap import TimerHeap
from quorate.app.state.key import Storage
from quorate.app.state.store import Entry
from quorate.errors import ConfigError, InvalidArgument, Moved, Overloaded, QuorateError, Rejected, Unsupported

__all__ = ["Host"]

PARK_SECONDS: Final = 0.1
"""How long a call is held back (*parked*) while the owner of its slot is unclear.

Either the caller has seen this worker's claim before this worker has, or the slot is being handed over.
"""
CAST_PARKS: Final = 100
"""A cast waits this many times as long, because no caller would resend it."""
PARKED_MAX: Final = 10_000
"""The maximum number of parked calls for one slot."""
ACTIVATING_MAX: Final = 64
"""How many keys of one component are activated at a time. The others wait, for example after the loss of a worker."""
IDLE_SLACK_SECONDS: Final = 1.0
"""How much later than declared an idle key may be deactivated."""
CLOSE_KEYS_MAX: Final = 500
"""How many keys closing slots may deactivate in one pass of the event loop."""
DEACTIVATE_BATCH: Final = 32
"""The batch size for keys beyond ``CLOSE_KEYS_MAX``. A batch this small does not trigger a garbage collection."""
EVICT_TRIES: Final = 64
"""How many active keys are checked to find an idle one when ``max_active`` is reached."""
RESTART_SECONDS: Final = 1.0
"""Pause before a failed singleton or daemon is activated again."""

_log = logging.getLogger("quorate.app")


class StoredWork(Protocol):
    """Finds and runs the reminders, messages and sweeps of slots; see ``delivery/scheduler.py``."""

    def own(self, owned: OwnedSlot) -> None: ...
    def disown(self, owned: OwnedSlot) -> None: ...

    def written(self, owned: OwnedSlot, key: bytes, entries: Iterable[Entry], is_certain: bool) -> None:
        """Schedule the work in a commit that has been stored, or may have been."""

    def doubted(self, owned: OwnedSlot, key: bytes) -> None:
        """Note that it is unknown whether a commit of the key has been stored."""


class StoredWorkReceiver(Protocol):
    """Creates the invocations for incoming messages, and for calls from runs; see ``delivery/inbox.py``."""

    message_class: Any
    poison: Any
    sources: Any

    def receive_row(
        self,
        call: Call,
        method: Method,
        line: Line,
        send: SendAnswer,
        arrived_at: float,
        owned: Mapping[SlotId, OwnedSlot],
    ) -> Incoming: ...
    def receive_step(self, call: Call, method: Method, line: Line, send: SendAnswer, arrived_at: float) -> Incoming: ...


@final
class Host(BaseHost):
    """Serves the calls for the slots in ``owned``."""

    owned: dict[SlotId, OwnedSlot]

    def __init__(
        self,
        definitions: dict[str, Definition],
        environment: Environment,
        storage: Storage,
        caller: Caller,
        provide: Callable[[Definition, Component[Any]], None],
        stored_work: StoredWork,
        inbox: StoredWorkReceiver,
    ) -> None:
        super().__init__({}, Incoming, inbox.message_class, environment.tasks.starter, inbox.poison)
        self._slot_listeners: list[Callable[[SlotId], None]] = []
        self.owned_by_component: Final[dict[str, dict[Slot, OwnedSlot]]] = {}
        """The same slots as in ``owned``."""
        self.active: Final[dict[str, int]] = {}
        """Number of active keys of each component."""
        self._lost: dict[SlotId, tuple[int, Claim | None]] = {}
        """For each slot that this worker has lost: its last epoch here, and the next owner's claim if known."""
        self.environment: Final = environment
        self.orphans: Final[dict[SlotId, bool]] = {}
        """For each slot of a daemon whose worker or node is gone: whether to claim it here; see ``orphans.py``."""
        self._stored_work = stored_work
        self.inbox: Final = inbox
        self.storage: Final = storage
        self._caller = caller
        self._provide = provide
        self.definitions: Final = definitions
        """Shared by the parts of this worker. Components may be added while the worker runs; see ``late.py``."""
        self._ending: dict[tuple[SlotId, bytes], asyncio.Future[None]] = {}
        """By key, the deactivation or operator's change that is in progress.

        The key's next activation waits for it, even if the slot was lost and regained meanwhile.
        """
        self.serve_task: Callable[[Incoming], None] | None = None
        """Takes the requests to tasks, which have no slots; see ``tasks/service/``."""
        self._forwarding: set[asyncio.Task[None]] = set()
        self._parked: dict[SlotId, list[Incoming]] = {}
        self._activation_limits: dict[str, asyncio.Semaphore] = {}
        self._idle_checks: dict[str, TimerHeap[bytes]] = {}
        """When to check each active key for idleness. A timer holds only the key, so the garbage collector skips it."""
        self._end_activation: Final = self._deactivate  # bind the method once, instead of once for each activation
        for definition in definitions.values():
            self.add_component(definition)

    def add_component(self, definition: Definition) -> None:
        """Serve the calls of a component, once this worker owns slots of it."""
        name = definition.name
        self.definitions[name], self.active[name] = definition, 0
        self.owned_by_component[name] = {}
        self._activation_limits[name] = asyncio.Semaphore(ACTIVATING_MAX)
        check_idle = functools.partial(self._check_idle, definition)
        self._idle_checks[name] = TimerHeap(MonotonicClock(), check_idle, slack=IDLE_SLACK_SECONDS)
        if not definition.is_workflow:  # the many methods of a workflow are added when they are first called
            for method in definition.methods:
                self._add_method(f"{name}.{method}")

    def _add_method(self, path: str) -> tuple[Method, Line, Any] | None:
        component, _, name = path.partition(".")
        definition, environment = self.definitions.get(component), self.environment
        if definition is None or name not in definition.methods:
            return None
        method = definition.methods[name]
        line = environment.capacity.line(component, method.name, "call", uses_thread=method.uses_thread)
        served = self._methods[path] = method, line, environment.problems.outcomes[component]
        return served

    # Calls

    def unknown_error(self, call: Call) -> Unsupported:
        """Return the answer to a call of a method that this worker does not have."""
        definition = self.definitions.get(call.method.partition(".")[0])
        known = ", ".join(self.definitions if definition is None else definition.methods) or "none"
        return Unsupported(f"this worker has no {call.method}(), only {known}: it runs another version of the app")

    def _new_invocation(
        self, call: Call, method: Method, line: Line, answer: SendAnswer, arrived_at: float
    ) -> Incoming:
        """Return the invocation of a cast, a stream, a workflow's step, or the start of a run from an enqueued row."""
        if not call.id:
            return Cast(call, method, line, self.cast_not_run, arrived_at)
        if call.extra is not None and call.extra.message == ROW:
            return self.inbox.receive_row(call, method, self._message_line(method), answer, arrived_at, self.owned)
        if call.idempotency_key is None or call.extra is None or call.extra.message != STEP:
            return (Stream if method.is_stream else Incoming)(call, method, line, answer, arrived_at)
        return self.inbox.receive_step(call, method, self._message_line(method), answer, arrived_at)

    def _message_line(self, method: Method) -> Line:
        return self.environment.capacity.line(method.component, method.name, "message", uses_thread=method.uses_thread)

    def is_crowded(self, call: Call) -> bool:
        """Return whether many invocations of a call's key wait for the next pass of the event loop."""
        owned = self.owned.get((call.method.partition(".")[0], call.slot))
        activation = None if owned is None else owned.activations.get(call.key)
        return activation is not None and bool(activation.is_crowded)

    def _hold_back(self, owned: OwnedSlot | None, incoming: Incoming) -> bool:
        """Refuse or park a call for a slot that is not settled here. Return False if it is served nevertheless.

        A call of a task also gets here, because nobody owns a slot of it.
        """
        call = incoming.call
        slot_id = (incoming.method.component, call.slot)
        if not self.is_alive() or (owned is not None and owned.epoch > call.epoch):
            raise self.moved_error(incoming)
        if self.serve_task is not None and self.definitions[slot_id[0]].is_task:
            self.serve_task(incoming)
            return True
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
        text = f"{describe(self.definitions[name], call.key, call.slot)} does not belong to this worker"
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
            except QuorateError as error:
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
        definition = self.definitions.get(component)
        if definition is None:
            _log.warning("%s() was dropped: %s", call.method, reason)
        else:
            self.environment.problems.count(
                "dropped", definition, describe(definition, call.key, call.slot), method, reason
            )

    # Invocations that the worker starts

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
        if not definition.is_always_active and slot_of(key, definition.declaration.slots) != owned.slot_id[1]:
            raise ConfigError(
                f"{name} has {definition.declaration.slots} slots, and the caller declares another number: restart it "
                "with the current version of the app"
            )
        if self.active[name] >= definition.max_active and not self._evict(definition):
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
        activation = Activation(self.environment, owned, key, component, self._end_activation)
        activation.begin(self._activation_limits[name], self._ending.get((owned.slot_id, key)))
        owned.activations[key] = activation
        self.active[name] += 1
        if not definition.is_always_active:
            self._idle_checks[name].add(key, activation.used_at + definition.passivate)
        return activation

    def _deactivate(self, activation: Activation, reason: str, deadline: float | None = None) -> None:
        """End an activation, unless it is ending. Calls that arrive in the meantime go to the next one."""
        if activation.ending is not None:
            return
        owned, key = activation.owned, activation.key
        self.active[owned.slot_id[0]] -= 1
        if self.owned.get(owned.slot_id, owned) is owned:  # otherwise the slot was regained, perhaps with this key
            self._idle_checks[owned.slot_id[0]].discard(key)
        ending = activation.end(reason, deadline)
        if reason == "idle" and ending.done() and not (activation.waiting or activation.messages):
            self._remove(activation, ending)
        else:
            self._ending[owned.slot_id, key] = ending
            ending.add_done_callback(functools.partial(self._remove, activation))

    def _remove(self, activation: Activation, ending: asyncio.Future[None]) -> None:
        owned, key = activation.owned, activation.key
        if self._ending and self._ending.get((owned.slot_id, key)) is ending:
            del self._ending[owned.slot_id, key]
        del owned.activations[key]
        if waiting := activation.take_waiting():
            self._serve_again(waiting)
        if owned.definition.is_always_active and not owned.closing:
            self.environment.tasks.loop.call_later(RESTART_SECONDS, self._keep_active, owned)
        if not ending.cancelled():  # leave no cycle: collecting thousands of them would block the loop
            activation.component = None  # type: ignore[assignment]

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

    # Idle keys

    def _find_active(self, definition: Definition, key: bytes) -> Activation | None:
        """Return the activation of a sharded key, unless it is ending."""
        owned = self.owned.get((definition.name, definition.slot_of(key)))
        activation = None if owned is None else owned.activations.get(key)
        return None if activation is None or activation.ending else activation

    def _check_idle(self, definition: Definition, key: bytes, due: float) -> None:
        """Deactivate a key that has been idle for as long as its component declares."""
        if (activation := self._find_active(definition, key)) is not None:
            now, idle_at = time.monotonic(), activation.used_at + definition.passivate
            if activation.is_busy or idle_at > now:
                self._idle_checks[definition.name].add(key, max(idle_at, now + IDLE_SLACK_SECONDS))
            else:
                self._deactivate(activation, "idle")

    def _evict(self, definition: Definition) -> bool:
        """Deactivate one of the least recently used idle keys. Returns whether there was one."""
        checks, busy, is_evicted = self._idle_checks[definition.name], list[tuple[bytes, float]](), False
        while len(busy) < EVICT_TRIES and not is_evicted and (check := checks.pop()) is not None:
            if (activation := self._find_active(definition, check[0])) is None:
                continue
            if activation.is_busy:
                busy.append(check)
            else:
                self._deactivate(activation, "idle")
                is_evicted = True
        for check in busy:
            checks.add(*check)
        return is_evicted

    # Slots

    def listen(self, listener: Callable[[SlotId], None]) -> None:
        """Call a function whenever a slot was taken or given up."""
        self._slot_listeners.append(listener)

    def _announce(self, slot_id: SlotId) -> None:
        for listener in self._slot_listeners:
            listener(slot_id)

    def own(self, slot_id: SlotId, epoch: int) -> None:
        """Take over a slot that this worker has claimed."""
        definition, work = self.definitions[slot_id[0]], self._stored_work
        owned = self.owned[slot_id] = OwnedSlot(definition, slot_id[1], epoch, self.storage, work.written, work.doubted)
        self.owned_by_component[slot_id[0]][slot_id[1]] = owned
        owned.is_adopted = slot_id in self.orphans
        self._announce(slot_id)
        definition.extensions.count("slot_taken", definition.name)
        if definition.state == "store" or definition.has_reminders:
            self._stored_work.own(owned)
        if definition.is_always_active:
            self._keep_active(owned)
        self._serve_again(self._parked.pop(slot_id, ()))

    def runs_jobs(self, slot_id: SlotId) -> bool:
        """Return whether a job runs in a slot of this worker."""
        return self.owned[slot_id].running_jobs > 0

    async def deactivate_idle(self, slots: Sequence[OwnedSlot], reason: str, seconds: float) -> None:
        """Deactivate idle keys in small batches, if there are so many that closing the slots would block the loop."""
        if sum(len(owned.activations) for owned in slots) <= CLOSE_KEYS_MAX:
            return
        deadline = time.monotonic() + seconds
        sharded = (owned for owned in slots if not owned.definition.is_always_active)
        # A list of the activations would keep them alive, until so many have aged that a full collection starts.
        found = (owned.activations.get(key) for owned in sharded for key in [*owned.activations])
        for number, activation in enumerate(found, 1):
            if activation is not None and not activation.is_busy:
                self._deactivate(activation, reason, deadline)
            if number % DEACTIVATE_BATCH == 0:
                await asyncio.sleep(0)
        await asyncio.sleep(0)  # the last ones leave their slots

    def close(self, owned: OwnedSlot, reason: str, seconds: float) -> asyncio.Future[None]:
        """Start nothing more in a slot, give running calls some seconds, and deactivate its keys.

        The result is done when the slot can be given up. Code that ignores its interruption does not hold it up.
        """
        owned.closing, owned.is_moving = True, reason == "moved"
        self._stored_work.disown(owned)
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
            del self.owned_by_component[owned.slot_id[0]][owned.slot_id[1]]
            self._announce(owned.slot_id)
            if not owned.is_adopted:  # adopted slots serve no calls, and their names would pile up here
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
        for activation in self.activations():  # a canceled stop leaves some, which could never be freed
            set_collected(activation, True)
        for checks in self._idle_checks.values():
            checks.close()
        for slot_id, parked in list(self._parked.items()):
            self._refuse_parked(slot_id, parked, 0)
        if self._forwarding:
            await asyncio.wait(self._forwarding, timeout=CANCEL_SECONDS)
