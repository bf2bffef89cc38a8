"""The slots that this worker owns, and the activations in them.

A call is served only if three conditions hold: this worker owns the slot with the epoch that the caller has seen, the
slot is not being handed over, and the worker's session is certainly alive by the local clock.

Keys of sharded components are activated by their first call and deactivated when they are idle. Singletons and daemons
are active as long as this worker owns their slot.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, final

from quorate.aio import Client
from quorate.app.hosting.activation import Activation
from quorate.app.hosting.incoming import Incoming, SendAnswer
from quorate.app.hosting.reminders import Reminder
from quorate.app.model.component import Component
from quorate.app.model.definition import Definition, describe
from quorate.app.model.slots import Claim, SlotId, claim_key
from quorate.app.state.view import STATE, State
from quorate.app.transport.peers import MovedTo
from quorate.app.transport.waiting import wait_for
from quorate.app.transport.wire import Call, End, HandOver
from quorate.errors import CallFailed, InvalidArgument, Moved, Overloaded, QuorateError, Unsupported

if TYPE_CHECKING:
    from quorate.app.running import Running

__all__ = ["Host", "OwnedSlot"]

PARK_SECONDS: Final = 0.1
"""How long a call waits for its claim to arrive here, if the caller has seen the claim earlier than this worker, or for
the next owner of a slot that is being handed over."""
PARKED_MAX: Final = 10_000
"""Highest number of such calls for one slot."""
ACTIVATING_MAX: Final = 64
"""How many keys are activated at a time. The others wait, for example after the loss of a worker."""
SWEEP_SECONDS: Final = 1.0
EVICT_TRIES: Final = 64
"""How many active keys are checked to find an idle one when ``max_active`` is reached."""
DEACTIVATE_SECONDS: Final = 5.0
RESTART_SECONDS: Final = 1.0
"""Pause before a failed singleton or daemon is activated again."""
HEALTH_SECONDS: Final = 5.0

_log = logging.getLogger("quorate.app")


@dataclass(slots=True)
class OwnedSlot:
    """A slot that this worker owns."""

    slot_id: SlotId
    epoch: int
    claim: str
    """Key of the claim in the store."""
    closing: bool = False
    is_moving: bool = False
    """Whether another worker is taking the slot over."""
    activations: dict[bytes, Activation] = field(default_factory=dict)
    reminders: dict[bytes, Reminder] = field(default_factory=dict)
    """Pending reminders by their keys in the store."""
    running_jobs: int = 0


@final
class Host:
    """Serves the calls for the slots in ``owned``."""

    def __init__(self, running: Running, client: Client, definitions: Mapping[str, Definition]) -> None:
        self.owned: Final[dict[SlotId, OwnedSlot]] = {}
        self.is_alive: Callable[[], bool] = lambda: False
        """Whether the worker's session is certainly alive."""
        self.take_over: Callable[[HandOver, SendAnswer], None] = lambda message, answer: answer(End(message.id))
        """Claims slots that another worker hands over; see :class:`Membership`."""
        self.active: Final = dict.fromkeys(definitions, 0)
        """Number of active keys of each component."""
        self._lost: dict[SlotId, tuple[int, Claim | None]] = {}
        """The last epoch of each slot that this worker has owned and lost, and the claim of the next owner if it is
        known."""
        self._running = running
        self._client = client
        self._definitions = definitions
        self._methods = {
            method.path: method for definition in definitions.values() for method in definition.methods.values()
        }
        self._ending: set[asyncio.Task[None]] = set()
        self._parked: dict[SlotId, list[Incoming]] = {}
        self._activation_limit = asyncio.Semaphore(ACTIVATING_MAX)
        self._idle_checks: dict[str, list[tuple[float, int, OwnedSlot, bytes]]] = {name: [] for name in definitions}
        self._order = itertools.count()
        self._on_activation_failed: Final = self._activation_failed  # one bound method for all activations

    # Calls

    def receive(self, call: Call, answer: SendAnswer, *, eager: bool = False) -> Incoming:
        """Serve a call. Raises an error only if the call was not started. ``eager``: see :meth:`Activation.receive`."""
        method = self._methods.get(call.method)
        if method is None:
            definition = self._definitions.get(call.method.partition(".")[0])
            known = ", ".join(self._definitions if definition is None else definition.methods) or "none"
            raise Unsupported(f"this worker has no {call.method}(), only {known}: it runs another version of the app")
        incoming = Incoming(call, method, answer)
        self._serve(incoming, eager)
        return incoming

    def _serve(self, incoming: Incoming, eager: bool = False) -> None:
        call = incoming.call
        name = incoming.method.component
        slot_id = (name, call.slot)
        owned = self.owned.get(slot_id)
        if not self.is_alive() or (owned is not None and owned.epoch > call.epoch):
            raise self._moved_error(incoming)
        if owned is None or owned.epoch < call.epoch:
            if call.epoch <= self._lost.get(slot_id, (0, None))[0]:
                raise self._moved_error(incoming)
            self._park(slot_id, incoming)  # the caller has seen the claim before this worker did
            return
        if owned.closing:
            if not owned.is_moving:
                raise self._moved_error(incoming)
            self._park(slot_id, incoming)
            return
        activation = owned.activations.get(call.key) or self._activate(self._definitions[name], owned, call.key)
        activation.receive(incoming, eager=eager)

    def _moved_error(self, incoming: Incoming) -> Moved:
        call = incoming.call
        name = incoming.method.component
        text = f"{describe(self._definitions[name], call.key, call.slot)} does not belong to this worker"
        claim = self._lost.get((name, call.slot), (0, None))[1]
        return Moved(text) if claim is None or claim.epoch <= call.epoch else MovedTo(text, claim)

    def own(self, slot_id: SlotId, epoch: int) -> None:
        """Take over a slot that this worker has claimed."""
        owned = self.owned[slot_id] = OwnedSlot(slot_id, epoch, claim_key(*slot_id))
        definition = self._definitions[slot_id[0]]
        if definition.cls.on_reminder is not Component.on_reminder:
            self._running.reminders.own(owned)
        if definition.is_always_active:
            self._start(owned)
        self._serve_parked(slot_id)

    def remind(self, owned: OwnedSlot, key: bytes, reminder: Reminder) -> None:
        """Run a reminder as one of the calls of its key. Raises Moved if this worker does not own the slot any more."""
        definition = self._definitions[owned.slot_id[0]]
        if owned.closing or not self.is_alive():
            raise Moved(f"{describe(definition, key, owned.slot_id[1])} does not belong to this worker any more")
        activation = owned.activations.get(key) or self._activate(definition, owned, key)
        activation.receive(reminder)

    def _park(self, slot_id: SlotId, incoming: Incoming) -> None:
        """Let a call wait until the slot is owned or given up."""
        parked = self._parked.get(slot_id)
        if parked is None:
            parked = self._parked[slot_id] = []
            asyncio.get_running_loop().call_later(PARK_SECONDS, self._refuse_parked, slot_id)
        if len(parked) < PARKED_MAX:
            parked.append(incoming)
        else:
            incoming.fail(self._moved_error(incoming))

    def _serve_parked(self, slot_id: SlotId) -> None:
        for incoming in self._parked.pop(slot_id, ()):
            try:
                self._serve(incoming)
            except QuorateError as error:  # noqa: PERF203
                incoming.fail(error)

    def _refuse_parked(self, slot_id: SlotId) -> None:
        for incoming in self._parked.pop(slot_id, ()):
            incoming.fail(self._moved_error(incoming))

    # Activations

    def _start(self, owned: OwnedSlot) -> None:
        """Activate a singleton or daemon, unless a call has done so already or the slot is being handed over."""
        if owned.closing or owned.activations:
            return
        definition = self._definitions[owned.slot_id[0]]
        try:
            self._activate(definition, owned, b"")
        except QuorateError as error:
            _log.warning("%s", error, exc_info=error)
            self._start_later(owned)

    def _start_later(self, owned: OwnedSlot) -> None:
        asyncio.get_running_loop().call_later(RESTART_SECONDS, self._start, owned)

    def _activate(self, definition: Definition, owned: OwnedSlot, key: bytes) -> Activation:
        name, slot = owned.slot_id
        if self.active[name] >= definition.max_active and not self._evict(name):
            raise Overloaded(
                f"{self.active[name]} keys of {name} are active in this worker, and none of them is idle; raise "
                "max_active, or start more workers"
            )
        text = describe(definition, key, slot)
        component = definition.cls.__new__(definition.cls)
        try:
            component.key = definition.decode_key(key)
        except ValueError as error:
            raise InvalidArgument(
                f"{name}: the key {key!r} cannot be decoded: {error}; the caller declares another key type"
            ) from None
        component.epoch = owned.epoch
        component.state = State(
            self._client, definition.state, text, b"%b%b/%b" % (STATE.encode(), name.encode(), key),
            owned.claim, owned.epoch, definition.cls.schema, definition.cls.upgrade,
        )  # fmt: skip
        self._running.provide(definition, component)

        try:
            component.__init__()  # type: ignore[misc]
        except Exception as error:
            kind = type(error).__name__
            self._running.problems.add(owned, key, "__init__", f"{kind}: {error}")
            raise CallFailed(
                f"{text} could not be activated: __init__ raised {kind}: {error}", type=kind, text=str(error)
            ) from error

        self._running.problems.remove(owned, key, "__init__")

        activation = Activation(self._running, text, key, component, self._activation_limit, self._on_activation_failed)
        component.__dict__.update(_activation=activation, _owned=owned)
        owned.activations[key] = activation
        self.active[name] += 1
        if not definition.is_always_active:
            due = activation.used_at + definition.passivate
            heapq.heappush(self._idle_checks[name], (due, next(self._order), owned, key))
        return activation

    def _activation_failed(self, activation: Activation) -> None:
        owned = activation.component._owned
        self._end_later(self._definitions[owned.slot_id[0]], owned, activation.key, activation, "failed")

    def _remove(self, name: str, owned: OwnedSlot, key: bytes, activation: Activation) -> None:
        self._uncount(name, activation)
        if owned.activations.get(key) is activation:
            del owned.activations[key]

    def _uncount(self, name: str, activation: Activation) -> None:
        """Stop counting an activation towards ``max_active``."""
        if activation.is_counted:
            activation.is_counted = False
            self.active[name] -= 1

    def _end_later(
        self, definition: Definition, owned: OwnedSlot, key: bytes, activation: Activation, reason: str
    ) -> None:
        """Deactivate a key of a slot that stays here. Calls that arrive in the meantime go to the next activation."""

        async def end() -> None:
            await activation.end(reason, time.monotonic() + DEACTIVATE_SECONDS)
            self._remove(definition.name, owned, key, activation)
            for invocation in activation.take_waiting():
                if isinstance(invocation, Incoming):
                    try:
                        self._serve(invocation)
                    except QuorateError as error:
                        invocation.fail(error)
                else:
                    invocation.fail(Moved(f"{activation} was deactivated"))
            if definition.is_always_active:
                self._start_later(owned)

        self._uncount(definition.name, activation)
        task = asyncio.get_running_loop().create_task(end())
        self._ending.add(task)
        task.add_done_callback(self._ending.discard)

    async def passivate(self) -> None:
        """Deactivate keys that have been idle for as long as their component declares. Never returns."""
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            now = time.monotonic()
            for name, checks in self._idle_checks.items():
                idle_seconds = self._definitions[name].passivate
                while checks and checks[0][0] <= now:
                    _, order, owned, key = heapq.heappop(checks)
                    activation = owned.activations.get(key)
                    if activation is None or activation.closing:
                        continue
                    if activation.busy or activation.used_at + idle_seconds > now:
                        due = max(activation.used_at + idle_seconds, now + SWEEP_SECONDS)
                        heapq.heappush(checks, (due, order, owned, key))
                    else:
                        self._end_later(self._definitions[name], owned, key, activation, "idle")

    def _evict(self, name: str) -> bool:
        """Deactivate one of the keys that have been idle for longest. Returns whether there was one."""
        checks = self._idle_checks[name]
        busy: list[tuple[float, int, OwnedSlot, bytes]] = []
        is_evicted = False
        while checks and len(busy) < EVICT_TRIES and not is_evicted:
            check = heapq.heappop(checks)
            activation = check[2].activations.get(check[3])
            if activation is None or activation.closing:
                continue
            if activation.busy:
                busy.append(check)
                continue
            self._end_later(self._definitions[name], check[2], check[3], activation, "idle")
            is_evicted = True
        for check in busy:
            heapq.heappush(checks, check)
        return is_evicted

    async def health(self) -> dict[str, str]:
        """Call ``health()`` of the active components that define it. Returns the errors by component."""
        activations = [
            activation
            for (name, _), owned in self.owned.items()
            if self._definitions[name].cls.health is not Component.health
            for activation in owned.activations.values()
        ]
        errors = await asyncio.gather(
            *(wait_for(activation.component.health(), HEALTH_SECONDS) for activation in activations),
            return_exceptions=True,
        )
        return {
            repr(activation): f"{type(error).__name__}: {error}"
            for activation, error in zip(activations, errors, strict=True)
            if error is not None
        }

    # Hand-over and loss of slots

    def runs_jobs(self, slot_id: SlotId) -> bool:
        """Return whether a job runs in a slot of this worker."""
        return self.owned[slot_id].running_jobs > 0

    def disown(self, owned: OwnedSlot, successor: Claim | None = None) -> None:
        """Give up a slot whose claim was deleted. Callers that still call it are refused with Moved, and learn the
        claim of its next owner if it is known."""
        if self.owned.get(owned.slot_id) is owned:
            del self.owned[owned.slot_id]
            self._lost[owned.slot_id] = (owned.epoch, successor)
            self._running.problems.disown(owned.slot_id)
            self._serve_parked(owned.slot_id)

    async def close(self, owned: OwnedSlot, reason: str, seconds: float) -> None:
        """Start no further calls for a slot, let running calls finish, and deactivate its components.

        If another worker takes the slot over, calls wait a moment to learn its claim.
        """
        owned.closing = True
        owned.is_moving = reason == "moved"
        deadline = time.monotonic() + seconds
        activations = list(owned.activations.items())
        if activations:
            if owned.is_moving:
                for _, activation in activations:
                    for invocation in activation.take_waiting():
                        if isinstance(invocation, Incoming):
                            self._park(owned.slot_id, invocation)
                        else:
                            invocation.fail(Moved(f"{activation} is being handed over to another worker"))
            await asyncio.gather(*(activation.end(reason, deadline) for _, activation in activations))
            for key, activation in activations:
                self._remove(owned.slot_id[0], owned, key, activation)

    def drop_all(self) -> None:
        """Give up all slots and cancel their calls, because the session is lost."""
        for owned in list(self.owned.values()):
            self.disown(owned)
            owned.closing = True
            for key, activation in list(owned.activations.items()):
                self._end_later(self._definitions[owned.slot_id[0]], owned, key, activation, "lost")
