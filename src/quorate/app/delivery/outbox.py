"""Delivers the messages that keys have stored with ``self.send()``.

Consecutive messages from one key to another are sent as a batch, and each names the one before it, so the receiver
keeps their order. A message is deleted after its receiver has committed it. A crash in between sends it again, and the
receiver recognizes its sequence number.

The rows of a slot do not say where a message goes. So a pair that was read from the store is first *routed*: its first
message is read, and the pair joins the queue of its receiver.

A message whose method keeps failing is set aside. Normally it *holds* its pair: it keeps its number, and the later
messages wait until an operator has retried or dropped it. If they may overtake it instead, a retry gets a new number.
An earlier attempt may still be in flight, so the receiver is then first told to skip the old one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping
from typing import Final, final

import msgspec

from quorate.app.calling.caller import Caller
from quorate.app.common.transient import is_transient
from quorate.app.core._core import Changes, calls_of_messages
from quorate.app.core.records.failures import ActivationFailed, CallPrevented
from quorate.app.core.records.messages import PAIR_BYTES, StoredMessage
from quorate.app.core.records.slots import Claim, Slot
from quorate.app.core.records.wire import Call
from quorate.app.delivery.fair_queue import QueuePolicy
from quorate.app.delivery.work import (
    ROUTING,
    Absent,
    Done,
    Failed,
    Later,
    Prevented,
    Queue,
    QueueId,
    Routed,
    Verdict,
    WorkItem,
    WorkKind,
)
from quorate.app.model.definition import Definition, describe
from quorate.app.model.retry import Retry
from quorate.app.placement.signals import DeclaredSignals
from quorate.app.placement.table import Table
from quorate.app.state.key import KeyState
from quorate.app.state.store import Address, Entry
from quorate.app.stats.problems import Problems, describe_error
from quorate.client.keys import prefix_end
from quorate.errors import (
    CallFailed,
    Indeterminate,
    InvalidArgument,
    Moved,
    NoSuchRun,
    QuorateError,
)

__all__ = ["Outbox"]

RETRY: Final = Retry()
"""The policy of a method that declares none."""
SENDING: Final = QueuePolicy(128, 16, keeps_task=True)
RETRYING: Final = QueuePolicy(32, 16, is_retry=True)
BATCH_MESSAGES: Final = 64
ERROR_MAX: Final = 500
FAILED_PER_PAGE: Final = 8
HELD_SECONDS: Final = 30.0
"""How often a held pair is looked at. A retry or a drop wakes it at once, but an erase of its sender does not."""

_decode: Final = msgspec.msgpack.Decoder(StoredMessage).decode
_decode_is_skipped: Final = msgspec.msgpack.Decoder(bool).decode


@final
class Outbox(WorkKind):
    """Sends the stored messages of this worker's keys. All messages of one pair are one item."""

    entry_kinds = ("message",)
    name_bytes = PAIR_BYTES

    def __init__(
        self, definitions: Mapping[str, Definition], table: Table, caller: Caller, problems: Problems,
        signals: DeclaredSignals,
    ) -> None:  # fmt: skip
        self.definitions: Final = definitions
        self.table: Final = table
        self.caller: Final = caller
        self._problems = problems
        self._signals = signals
        self._lost_at: dict[str, float] = {}
        """When a worker of each component last vanished during a delivery."""
        self.relays: Final[dict[str, Callable[[Address, int], None]]] = {}
        """Callbacks of the relays, by component name. Each is called with a receiver, and with the number of
        its messages that have left the outbox."""

    def receiver_of(self, entry: Entry) -> Address:
        """Return the receiver of a stored message."""
        return self._locate(_decode(entry.value or b""))

    def _locate(self, message: StoredMessage) -> Address:
        definition = self.definitions.get(message.component)
        slot = message.place or (0 if definition is None else definition.slot_of(message.key))
        return Address(message.component, slot, message.key)

    def label(self, name: bytes, receiver: Hashable) -> str:
        """See :class:`WorkKind`."""
        if not isinstance(receiver, Address):
            return f"send to {receiver.slot_id[0]}" if isinstance(receiver, Absent) else "send"
        definition = self.definitions.get(receiver.component)
        shown = receiver.component if definition is None else describe(definition, receiver.key, receiver.slot)
        return f"send to {shown}"

    def count_ahead(self, queue: Queue) -> int:
        """Return how many pairs wait to be routed."""
        return len(queue.waiting) if queue.receiver is None else 0

    def choose_queue(self, item: WorkItem, receiver: Address | None, has_failed: bool) -> QueueId:
        """See :class:`WorkKind`."""
        if receiver is None:
            return ROUTING, item.owned.slot_id[0], None
        return RETRYING if has_failed else SENDING, receiver.component, receiver

    async def attempt(self, item: WorkItem) -> Verdict:
        """Route a pair, or deliver as many of its messages as its share of the receiver's window allows."""
        queue = item.queue
        if queue.fair_queue.policy.is_routing:
            return await self._route(item)
        state = item.owned.open(item.key)
        try:
            return await self._deliver(state, item, max(queue.window // (queue.running + len(queue.waiting)), 1))
        finally:
            state.close()

    async def _route(self, item: WorkItem) -> Verdict:
        """Look up a pair's receiver without loading its sender. An urgent pair ignores the pause after a failure."""
        storage = item.owned.state.storage
        sender = Address(*item.owned.slot_id, item.key)
        entries = await storage.read(storage.store.scan(sender, "message", item.name, prefix_end(item.name), 1))
        if not entries:
            return Done()
        if (due := entries[0].due or 0.0) > storage.clock.now() and not item.is_urgent:
            return Later(due)
        message = _decode(entries[0].value or b"")
        receiver = self._locate(message)
        owner = self.find_owner(receiver, message.method)
        return owner if isinstance(owner, Absent) else Routed(receiver, message.failures > 0)

    def find_owner(self, receiver: Address, method: str) -> Claim | Absent:
        """Return the claim of a receiver's slot, or why no worker can take a message for this method now."""
        component, slot = receiver.component, receiver.slot
        definition = self.definitions.get(component)
        claim = None if definition is None else self.caller.find_owner(definition, slot)
        worker = None if claim is None else self.table.workers.get(claim.worker)
        offer = None if worker is None else worker.offers.get(component)
        if definition is None or method not in definition.methods:
            reason = f"the sender's worker does not have {component}.{method}(): run a version of the app that has it"
        elif claim is None or worker is None or (isinstance(slot, str) and slot not in (worker.name, worker.node)):
            place = f" on {slot}" if isinstance(slot, str) else ""
            reason = f"no worker hosts {component}{place}: start one, or drop the messages with `quorate app messages`"
        elif offer is None or method not in offer.methods:
            reason = f"the worker {worker.name} does not have {component}.{method}(): upgrade or stop it"
        else:
            return claim
        return Absent((component, slot), method, reason)

    async def _deliver(self, state: KeyState, item: WorkItem, count: int) -> Verdict:
        """Deliver up to ``count`` messages of a pair. Raises if the sender's store fails."""
        storage = state.slot.storage
        count = min(count, BATCH_MESSAGES, storage.store.entries_max - 2)
        entries = await state.messages_of(item.name, count + 1)
        if not entries:
            return Done()
        now = storage.clock.now()
        if (due := entries[0].due or 0.0) > now and not item.is_urgent:
            return Later(due)
        messages = [_decode(entry.value or b"") for entry in entries[:count]]
        receiver = self._locate(messages[0])
        if state.latest.holding and (first := await _find_holding_message(state, item.name)) is not None:
            reason = f"it waits for the message {first.id}, which is set aside: see `quorate app messages`"
            return Failed(reason, 1, now + HELD_SECONDS)
        owner = self.find_owner(receiver, messages[0].method)
        if isinstance(owner, Absent):
            return owner
        if messages[0].failures and self._must_hold_pair(messages[0]):
            await self._set_aside(state, item, Changes(), entries[0], messages[0], holds_pair=True)
            return Done(len(entries) > 1)
        sender = (*item.owned.slot_id, item.key)
        definition = self.definitions[receiver.component]
        # A task keeps no sequence numbers, so it needs its messages one at a time to get them in order.
        batch = messages[:1] if definition.is_task else messages
        calls = self._prepare(sender, receiver, entries, batch, item.owned.state.since, now)
        try:
            sending = self._send_to_task(definition, calls[0]) if definition.is_task else None
            outcomes = await (sending or self.caller.send_once(owner, calls))
        except QuorateError as error:
            outcomes = [error]
        changes = Changes()
        verdict: Verdict = Done(len(outcomes) < len(entries))
        for entry, message, outcome in zip(entries, messages, outcomes, strict=False):
            if isinstance(outcome, QuorateError):
                verdict = self._judge(state, changes, entry, message, outcome, None if definition.is_task else owner)
                break
            is_skipped = _decode_is_skipped(outcome)  # then the receiver refuses those behind it
            if is_skipped and message.failures:
                await self._set_aside(state, item, changes, entry, message, holds_pair=False)
                return Done(True)
            changes.remove_message(entry.name)
            if is_skipped:  # an operator has retried it, but a worker with other options had its number skipped before
                changes.messages.append(message)
                verdict = Done(True)
                break
        if changes:
            await self._commit(state, receiver, changes)
        return verdict

    async def _send_to_task(self, task: Definition, call: Call) -> list[msgspec.Raw | QuorateError]:
        """Send a message to a worker that declares a task, and to another one if that fails."""
        reference = self.caller.reference(task, call.key, 0, call.seconds)
        return [await self.caller.send(reference, task.methods[call.method.partition(".")[2]], call)]

    async def _commit(self, state: KeyState, receiver: Address, changes: Changes) -> None:
        if self.relays and (note := self.relays.get(state.address.component)):
            note(receiver, sum(entry.value is None for entry in changes.entries.values()))
        await state.commit(changes)

    def _must_hold_pair(self, message: StoredMessage) -> bool:
        """Return whether a message has used up its attempts, and must not be overtaken.

        A run refuses a request for good, as it does a second start, so its other messages need not wait.
        """
        definition = self.definitions[message.component]
        policy = definition.methods[message.method].retry or RETRY
        is_used_up = policy.attempts is not None and message.failures >= policy.attempts
        return is_used_up and policy.keep_order and not definition.is_workflow

    async def _set_aside(
        self, state: KeyState, item: WorkItem, changes: Changes, entry: Entry, message: StoredMessage, *,
        holds_pair: bool,
    ) -> None:  # fmt: skip
        """Commit ``changes``, together with the move of a message out of the outbox."""
        target = f"{message.component}.{message.method}"
        self._problems.count("set aside", item.owned.definition, state.shown, target, message.error)
        await state.load()
        while state.latest.is_erasing:  # the erase would delete this entry too
            await state.unbundle()
        changes.remove_message(entry.name)
        data = entry.value
        if holds_pair:
            data = _encode_within(msgspec.structs.replace(message, holds_pair=True), state.slot.storage.store.value_max)
            changes.fields["holding"] = state.latest.holding + 1
        changes.add(Entry("failed", entry.name, data))
        await self._commit(state, self._locate(message), changes)

    def _prepare(
        self, sender: tuple[str, Slot, bytes], receiver: Address, entries: list[Entry],
        messages: list[StoredMessage], since: float, now: float,
    ) -> list[Call]:  # fmt: skip
        """Return the calls for the leading messages that can be sent as one batch."""
        definition, lost_at = self.definitions[receiver.component], self._lost_at.get(receiver.component, -math.inf)
        inherited_until = max(math.nextafter(since, -math.inf), lost_at)
        calls = calls_of_messages(entries, messages, definition.methods, receiver.slot, sender, inherited_until, RETRY)
        if definition.extensions.observers:
            for message in messages[: len(calls)]:
                definition.extensions.late("message", definition.name, now - message.sent_at)
        return calls

    def _judge(
        self, state: KeyState, changes: Changes, entry: Entry, message: StoredMessage, error: QuorateError,
        owner: Claim | None,
    ) -> Verdict:  # fmt: skip
        """Return the result of an attempt that ended with an error, and record a counted failure in ``changes``."""
        storage = state.slot.storage
        now = storage.clock.now()
        if isinstance(error, Indeterminate) or (isinstance(error, Moved) and not changes):
            self._lost_at[message.component] = now
        if isinstance(error, CallFailed):
            if isinstance(error, CallPrevented):
                return Prevented(error, owner if isinstance(error, ActivationFailed) else None)
        elif self._signals.must_wait(message.component, error, message.sent_at):
            return Prevented(error)  # with an owner, this would also block the run's other messages
        elif not isinstance(error, InvalidArgument):
            if changes:  # other messages got through, so this one may merely have arrived out of order
                return Done(True)
            return Prevented(error, owner if is_transient(error) else None)
        policy = self.definitions[message.component].methods[message.method].retry or RETRY
        is_final = isinstance(error, InvalidArgument) and not isinstance(error, NoSuchRun)
        # An invalid message from a relay is not retried, so count this failure as its last attempt.
        if is_final and policy.attempts and state.address.component in self.relays:
            message = msgspec.structs.replace(message, failures=max(message.failures, policy.attempts - 1))
        failures = message.failures + 1
        retry_at = now if failures == policy.attempts else now + policy.pause_after(failures, storage.clock)
        changes.add(Entry("message", entry.name, _count_failure(message, error, storage.store.value_max), retry_at))
        return Failed(f"{message.method}(): {describe_error(error)}", failures, retry_at)


def _count_failure(message: StoredMessage, error: QuorateError, bytes_max: int) -> bytes:
    """Return a stored message with one more failure."""
    message = msgspec.structs.replace(message, failures=message.failures + 1, error=str(error)[:ERROR_MAX])
    return _encode_within(message, bytes_max)


def _encode_within(message: StoredMessage, bytes_max: int) -> bytes:
    """Return the stored form of a message. The text of its error is left out if it does not fit."""
    data = message.encode()
    return data if len(data) <= bytes_max else msgspec.structs.replace(message, error="").encode()


async def _find_holding_message(state: KeyState, pair: bytes) -> StoredMessage | None:
    """Return the message that is set aside and holds a pair, if there is one."""
    start = pair
    while entries := await state.scan("failed", start, prefix_end(pair), FAILED_PER_PAGE):
        for entry in entries:
            if (message := _decode(entry.value or b"")).holds_pair:
                return message
        start = entries[-1].name + b"\0"
    return None
