"""Keeps the log short, and finds replicas that differ.

When the log is long enough, replicas race to write a *claim*. All see the winner's claim at the same place in the log,
and encode their state there. The winner stores its state and trims the log, and the others compare theirs with it.

A claim needs no lease. If no snapshot has followed it when the log has doubled, the next claim replaces it. So a dead
writer is replaced, and a slow one gets twice the time with each attempt.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final, final

from quorate.backends.reply import Reply
from quorate.client.flow import Flow, Pause
from quorate.engine.slot import Slot
from quorate.errors import AccessDenied, InvalidArgument, LimitExceeded, QuorateError, Rejected
from quorate.mapping.spawner import Spawner
from quorate.recipes.names import new_token
from quorate.replicated import records
from quorate.replicated.audit import Adopt, Audit
from quorate.replicated.holds import HoldNote
from quorate.replicated.machine import Machine
from quorate.replicated.records import Claim, Position, Record, Snapshot
from quorate.replicated.storage import Page, Storage, checksum_of

__all__ = ["Snapshots"]

STATE_PER_LOG: Final = 4
"""The log may grow to the size of the state divided by this. Replaying it then costs less than decoding the state."""
CAPTURE_SECONDS: Final = 300.0
"""How long a writer waits for its replica to reach the claim and encode the state."""
FULL_STORE_SECONDS: Final = 5.0
"""The shortest time between two attempts of a replica to make room in a full store."""
BUSY_WRITER_SECONDS: Final = 0.05
"""How often a replica that must replace a snapshot checks whether its earlier write has ended."""

_log = logging.getLogger("quorate.replicated")


@final
class Snapshots:
    """One replica's part in the snapshots of its object. ``log_bytes`` is the least log between two of them."""

    def __init__(self, storage: Storage, spawner: Spawner, log_bytes: int, adopt: Adopt) -> None:
        self.hold_note: Final = HoldNote(storage.context, storage.name.home, storage.timeout)
        self._storage = storage
        self._adopt = adopt
        self._spawner = spawner
        self._log_bytes = log_bytes
        self._latest = Snapshot()
        self._claim_revision = 0
        self._due_at = 0  # the value of Position.log_bytes at which to write a claim
        self._take_over_at = math.inf  # the same for a replica that is being opened, if a claim has no snapshot
        self._is_trimmed = True  # at the last load
        self._room_at = 0.0  # when this replica may try again to make room
        self._replace_at = 0  # the least Position.log_bytes of a snapshot that this replica replaces at once
        self.forget_jobs()

    def forget_jobs(self) -> None:
        """Begin without background work. A forked child has none of its parent's."""
        self._may_write = Slot(True)  # taken while this replica writes a snapshot
        self._may_compare = Slot(True)
        self._next_audit: Audit | None = None  # from another replica's claim until its snapshot
        self._running_audit: Audit | None = None
        self._own_claim = b""
        self._captured: Reply[tuple[Snapshot, bytes] | str | None] = Reply()  # the state at that claim, or an error
        self._stop_writing: Callable[[], None] = lambda: None

    @property
    def is_idle(self) -> bool:
        """Whether this replica neither writes nor compares a snapshot."""
        return bool(self._may_compare and self._may_write)  # in this order, because an audit may begin a write

    def close(self) -> None:
        """Give up the snapshot that this replica is writing."""
        self._captured.set(None)
        self._stop_writing()

    def write_if_due(self, position: Position) -> None:
        """Try to write the next snapshot if the log is long enough, and this replica's state is not in doubt."""
        if position.log_bytes >= self._due_at and self._may_compare:
            self._start_writing(position.log_bytes)

    def report_if_due(self, position: Position, reason: str) -> None:
        """Say why this replica cannot write the next snapshot, if the log is long enough for one."""
        if position.log_bytes >= self._due_at and self._may_write.take():
            self._due_at = position.log_bytes + self._interval()
            self._stop_writing = self._start(self.hold_note.write(reason), self._may_write, "write")

    def take_over(self, position: Position) -> None:
        """Begin the work that an earlier writer has left. For a replica that is being opened, and waits for it.

        Short programs may all exit before their snapshots are stored. So this comes before the next claim is due.
        """
        if position.log_bytes >= self._take_over_at:
            self._start_writing(position.log_bytes)
        elif not self._is_trimmed and self._may_write.take():
            self._stop_writing = self._start(self._storage.trim(), self._may_write, "write")

    def make_room(self, position: Position) -> None:
        """Trim the log early, because the store is full."""
        if time.monotonic() >= self._room_at:
            self._room_at = time.monotonic() + FULL_STORE_SECONDS
            self._start_writing(position.log_bytes)

    def on_entry(self, entry: bytes) -> None:
        """Keep an applied entry for as long as an audit may have to apply it again."""
        for audit in (self._next_audit, self._running_audit):
            if audit is not None:
                audit.entries.append(entry)

    def on_claim(self, record: Record, position: Position, machine: Machine) -> None:
        """Encode the state at a claim. The caller keeps it from changing."""
        if record.revision == self._claim_revision:
            return  # the keys were read again
        claimed_at = records.from_json(Claim, record.value).log_bytes
        self._claim_revision, self._next_audit = record.revision, None
        self._due_at = claimed_at + max(self._interval(), claimed_at - self._latest.log_bytes)
        self._take_over_at = (claimed_at + self._due_at) // 2
        captured = self._captured
        try:
            if record.value == self._own_claim:
                data = machine.snapshot()
                keeps_form = machine.check_snapshot(data)  # after the trim, it is the only copy
                snapshot = Snapshot(**vars(position), size=len(data), checksum=checksum_of(data))
                snapshot.code, snapshot.shape, snapshot.commands = machine.code, machine.shape, sorted(machine.used)
                snapshot.fields, snapshot.changes_form = machine.upgraded_fields, not keeps_form
                if snapshot.changes_form:
                    self._next_audit = Audit(position, machine)
                captured.set((snapshot, data))
            elif machine.code:
                self._next_audit = Audit(position, machine)
        except Exception as error:
            _log.exception(
                "cannot take a snapshot of %s, so its log keeps growing; correct its class", self._storage.name
            )
            captured.set(str(error) if isinstance(error, InvalidArgument) else f"encoding the state raised {error!r}")
        captured.set(None)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Take note of a stored snapshot, and compare it with the state that this replica had there."""
        if snapshot == self._latest:
            return
        self._latest = snapshot
        if snapshot.checksum and snapshot.revision > self._claim_revision:  # this replica has skipped the claim
            self._claim_revision = snapshot.revision
            self._captured.set(None)
        self._due_at = snapshot.log_bytes + self._interval()
        audit, self._next_audit = self._next_audit, None
        if audit is None or audit.revision != snapshot.revision or audit.is_settled_by(snapshot):
            return
        if self._may_compare.take():
            self._running_audit = audit
            self._start(self._compare(audit, snapshot), self._may_compare, "compare")

    def on_load(self, snapshot: Snapshot, later: Page) -> None:
        """Forget a claim that a restored cluster has lost. ``later`` has the stored records after the snapshot."""
        self._is_trimmed = later.is_trimmed
        claims = [record.revision for record in later.records if record.key == records.WRITER]
        stored = max(claims, default=snapshot.revision if snapshot.checksum else 0)
        self._claim_revision = min(self._claim_revision, stored)

    def _interval(self) -> int:
        return max(self._log_bytes, self._latest.size // STATE_PER_LOG)

    def _start_writing(self, log_bytes: int, *, replaces: bool = False) -> None:
        if self._may_write.take():
            self._due_at = log_bytes + self._interval()  # in case the claim cannot be written
            self._captured = Reply()
            self._own_claim = records.to_json(Claim(new_token().decode(), log_bytes))
            has_log = log_bytes > self._latest.log_bytes  # otherwise the last writer may have died before its trim
            flow = self._write(self._claim_revision) if has_log or replaces else self._storage.trim()
            self._stop_writing = self._start(flow, self._may_write, "write")

    def _start(self, flow: Flow[None], turn: Slot[bool], verb: str) -> Callable[[], None]:
        def job() -> Flow[None]:
            try:
                yield from flow
            except AccessDenied, Rejected:
                pass  # the client may only read, or is closed
            except QuorateError as error:
                _log.warning("cannot %s a snapshot of %s; trying again later: %s", verb, self._storage.name, error)
            finally:
                turn.put(True)

        return self._spawner.start(job, f"quorate {verb}s a snapshot of {self._storage.name}")

    def _write(self, previous_claim: int) -> Flow[None]:
        if not (yield from self._storage.claim(self._own_claim, previous_claim)):
            return
        captured = yield self._captured.within(CAPTURE_SECONDS)
        self._captured = Reply()  # so that the encoded state is freed with this flow
        if isinstance(captured, str):
            yield from self.hold_note.write(captured)
        elif captured is not None:
            try:
                yield from self._storage.write_snapshot(self._own_claim, *captured)
            except LimitExceeded as error:
                with contextlib.suppress(LimitExceeded):
                    yield from self.hold_note.write(f"the store has no room for {len(captured[1]):,} bytes: {error}")
                raise
            yield from self._storage.trim()
            yield from self.hold_note.remove()

    def _compare(self, audit: Audit, snapshot: Snapshot) -> Flow[None]:
        try:
            is_complete = yield from audit.run(self._storage, snapshot, self._adopt)
        finally:
            self._running_audit = None
        # Two classes may each lack a field of the other. Without new commands, they must not take turns forever.
        if not is_complete and snapshot.log_bytes >= self._replace_at:
            self._replace_at = snapshot.log_bytes + 1
            while not self._may_write:  # an earlier snapshot of this replica is still being stored or trimmed
                yield Pause(BUSY_WRITER_SECONDS)
            self._start_writing(snapshot.log_bytes, replaces=True)
