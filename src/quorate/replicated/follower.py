"""Loads an object and applies its log, through elections and outages. Only this file changes the state.

::

    LOADING <──> FOLLOWING     a watch reports new entries; after any doubt, the keys are read again
       └────────────┴────> CLOSED    by the program; the last state can still be read
                    └────> STOPPED   continuing would skip a command or go back; every use raises
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import enum
import functools
import itertools
import logging
import time
import weakref
from collections.abc import Callable
from typing import Any, Final, final

from quorate._process.forks import after_fork
from quorate._process.inherited import is_main_thread
from quorate.backends.reply import Reply
from quorate.client.backend import State
from quorate.client.flow import Flow, Pause
from quorate.client.rollback import HistoryMark
from quorate.engine.shutdown import is_over
from quorate.errors import (
    AccessDenied,
    Indeterminate,
    InvalidArgument,
    LimitExceeded,
    NotHappened,
    QuorateError,
    Rejected,
    ReplicaStopped,
    RequestTimeout,
)
from quorate.replicated import records
from quorate.replicated.classes import machine_of
from quorate.replicated.hosts import Host, refuse_nested, this_thread
from quorate.replicated.machine import check_version, owners
from quorate.replicated.records import LOG, SNAPSHOT, WRITER, Position, Record, Snapshot
from quorate.replicated.sender import Sender
from quorate.replicated.snapshots import Snapshots
from quorate.replicated.storage import Page, Storage

__all__ = ["Follower"]

POLL_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.1
"""The pause before the keys are read again after an error."""
CHECK_SECONDS: Final = 0.002
"""How often the rare waits check their condition: those of open() and close(), and of a read in a forked child."""

_LET_CALLERS_RUN: Final = Pause(0.0)

_log = logging.getLogger("quorate.replicated")


class Phase(enum.Enum):
    LOADING = "loading"
    FOLLOWING = "following"
    CLOSED = "closed"
    STOPPED = "stopped"


@final
class Follower:
    """One copy of an object. ``version`` is the highest that its code can run, if its commands do not say so."""

    def __init__(self, storage: Storage, host: Host, cls: Callable[[], Any], version: int, log_bytes: int) -> None:
        self.storage: Final = storage
        self.machine = machine_of(cls)
        self.position = Position()
        self.phase = Phase.LOADING
        self.listeners: Final[list[Callable[[], None]]] = []  # called after changes; they must not block
        self._host = host
        self._gate = host.gate
        self._publish()
        self._class = cls
        self._code_version = max(check_version(version), self.machine.version)
        self._error: QuorateError | None = None  # why the replica has ended
        self._has_leader = True
        self._was_suspended = False  # since the last load; the client does not notice every rollback in an outage
        self._mark = HistoryMark(storage.backend)
        self._waiters: dict[Reply[None], int] = {}  # linearizable reads, and the number of entries that each needs
        self._cleanups: list[Callable[[], None]] = []
        self._snapshots = Snapshots(storage, host.spawner, log_bytes, functools.partial(self._change, self._adopt))
        self._sender = self._new_sender()

    def _new_sender(self) -> Sender:
        return Sender(self.storage, self._host, self._require, lambda: self._snapshots.make_room(self.position))

    def _publish(self) -> None:
        """Let readers see the machine's state, which is a new object."""
        owners.pop(id(self._gate.state), None)
        self._gate.state = self.machine.state
        owners[id(self.machine.state)] = self

    def check_direct_call(self, state: object, name: str) -> None:
        """See :class:`~quorate.replicated.machine.Owner`."""
        if self._gate.is_changing and this_thread.is_in_command:
            return
        if self._error is None or self._gate.is_held():  # the program may keep the last state of a closed replica
            raise Rejected(
                f"cannot call the command {name} directly, which would change only this replica of "
                f"{self.storage.name}; use replica.call({type(state).__name__}.{name}, ...) outside read()"
            )

    @property
    def is_stale(self) -> bool:
        return self.phase is not Phase.FOLLOWING or not self._has_leader or self._error is not None

    # Requests of the program

    def open(self) -> Flow[None]:
        """Load the object, and follow it in the background."""
        for mistake in self.machine.mistakes():
            _log.warning("the class of %s has a likely mistake: %s", self.storage.name, mistake)
        yield from self.storage.open(self.machine.encoding)
        self._cleanups.append(self.storage.backend.on_state(self._on_state))
        try:
            while self.phase is Phase.LOADING:
                yield from self._load()
            self._snapshots.take_over(self.position)
            _followers.add(self)
            name = f"quorate replicates {self.storage.name}"
            self._cleanups.append(self._host.spawner.start(self._follow, name, after_fork=True))
            yield from self._wait_until_idle(self.storage.timeout)
        except BaseException:
            self._close()
            raise

    def submit(self, command: bytes, version: int, at_once: bool) -> Any:
        """Send a command that needs this version of the object, and return its future."""
        if self._error is not None or this_thread.is_in_command or self._gate.is_held():  # saves three calls
            self._check_usable()
        return self._sender.submit(command, version if version > self.position.version else 0, at_once)

    def catch_up(self) -> Flow[None]:
        """Wait until every entry that was stored before this call is applied here."""
        self._check_usable()
        waiter: Reply[None] = Reply(self.storage.timeout)
        known = self.position.entries
        tail = yield from self.storage.read_tail()
        if tail.version < known:
            raise self._stop(self._went_back())
        self._waiters[waiter] = tail.version
        try:
            if self.position.entries < tail.version and self._error is None:
                yield waiter
        except RequestTimeout:
            raise self._too_slow() from None
        finally:
            del self._waiters[waiter]
        self._check_running()

    def upgrade(self, version: int) -> Flow[None]:
        """Raise the version of the object, and wait until that is applied here."""
        self._check_usable()
        if check_version(version) > self._code_version:
            raise InvalidArgument(
                f"cannot upgrade {self.storage.name} to version {version}: this code has version {self._code_version}, "
                f"and would stop; deploy a class with @quorate.command(since={version}), or pass version={version}"
            )
        # Code of a later version may have fields that the code of this version has never had.
        entry = records.encode_upgrade(version, self.machine.fields if version == self._code_version else {})
        if version > self.position.version:
            yield from self.storage.append(self._sender.new_key(), entry, self.storage.timeout)
            try:
                yield from self.catch_up()
            except NotHappened:
                raise self._too_slow() from None  # the upgrade itself has happened
        elif version > 1 and self.storage.may_show_unconfirmed:
            with contextlib.suppress(AccessDenied, LimitExceeded):  # a reader or a full store cannot confirm it
                yield from self.storage.append(self._sender.new_key(), entry, self.storage.timeout)

    def delete(self) -> Flow[None]:
        """Close this replica, and delete the object."""
        refuse_nested(self._gate)
        yield from self.close()
        yield from self.storage.delete()
        yield from self._snapshots.hold_note.remove()

    def close(self) -> Flow[None]:
        """End the replica. It first finishes its snapshot, or programs that run briefly would never trim the log."""
        try:
            yield from self._wait_until_idle(0.0 if self._gate.is_held() else self.storage.timeout)
        finally:
            self._close()

    def _wait_until_idle(self, seconds: float) -> Flow[None]:
        deadline = time.monotonic() + seconds
        while self._error is None and time.monotonic() < deadline:
            if self._sender.is_idle and self._snapshots.is_idle:
                return
            yield Pause(CHECK_SECONDS)

    def _require(self, version: int) -> Flow[None]:
        if self.position.version < version:
            yield from self.catch_up()  # another replica may just have upgraded the object
        if self.position.version < version:
            raise Rejected(
                f"the command needs version {version} of {self.storage.name}, which has version "
                f"{self.position.version}; call replica.upgrade({version}) once all replicas run the new code"
            )

    def _check_usable(self) -> None:
        refuse_nested(self._gate)
        self._check_running()

    def _check_running(self) -> None:
        if self._error is not None:
            raise copy.copy(self._error) from self._error.__cause__

    def _too_slow(self) -> RequestTimeout:
        return RequestTimeout(
            f"the replica of {self.storage.name} did not catch up within {self.storage.timeout:g} s; keep commands and "
            "read() blocks short, or pass a longer timeout"
        )

    # Following

    def _on_state(self, state: State) -> None:
        if state is not State.LOST:  # a replica needs no session
            self._has_leader = state is State.CONNECTED
            self._was_suspended |= state is State.SUSPENDED

    def _follow(self) -> Flow[None]:
        failures = 0
        while self._error is None and not is_over():
            try:
                if failures:
                    yield Pause(RETRY_SECONDS)
                yield from self._load() if self.phase is Phase.LOADING else self._poll()
                failures = 0
            except ReplicaStopped as error:
                self._stop(error)
            except Rejected, asyncio.CancelledError:  # the client is closed, or the event loop ends
                self._close()
            except QuorateError as error:
                self._enter(Phase.LOADING)
                failures += 1
                if failures == 2:  # the first error may only mean that the client is being closed
                    _log.warning("the replica of %s is stale; trying again: %s", self.storage.name, error)
            except (Exception, KeyboardInterrupt, SystemExit) as error:
                self._stop_after(error, "following the log")

    def _enter(self, phase: Phase) -> None:
        if self._error is None:
            self.phase = phase

    def _poll(self) -> Flow[None]:
        page = yield from self.storage.poll(self.position.revision, POLL_SECONDS)
        if page is None or self._mark.is_lost or self._was_suspended or not _continues(self.position, page):
            self._enter(Phase.LOADING)
            return
        has_callers = not self._sender.is_idle
        yield from self._apply_page(page)
        if has_callers:
            yield _LET_CALLERS_RUN  # the next poll can be sent while the disks sync their next commands

    def _load(self) -> Flow[None]:
        """Catch up by reading keys. The phase stays LOADING if the snapshot is replaced meanwhile."""
        mark = HistoryMark(self.storage.backend)
        self._was_suspended, self._has_leader = False, True  # the read fails without a leader
        snapshot, page = yield from self.storage.read_log()
        if not _continues(snapshot, page):
            raise self.storage.stopped("keys of its log were added or deleted by another program; restore a backup")
        if snapshot.entries > self.position.entries:
            if not self._may_skip_to(snapshot):
                raise self._went_back()
            data = yield from self.storage.read_state(snapshot)
            if data is None:
                return
            yield from self._change(self._restore, snapshot, data)
        news = self._not_applied(snapshot, page.records)
        self._mark = mark  # only now is this history known to include the replica's entries
        self._snapshots.on_snapshot(snapshot)
        self._snapshots.on_load(snapshot, page)
        yield from self._apply_page(page._replace(records=news))
        self._enter(Phase.FOLLOWING)

    def _may_skip_to(self, snapshot: Snapshot) -> bool:
        """Return whether to trust that a later snapshot includes this replica's entries, whose keys are trimmed."""
        here = self.position
        if here.entries and self._mark.is_lost:
            return False
        return snapshot.index >= here.index and snapshot.log_bytes > here.log_bytes and snapshot.version >= here.version

    def _not_applied(self, snapshot: Snapshot, later: list[Record]) -> list[Record]:
        """Return the records after this replica's last entry. Revisions cannot tell, because a restore changes them."""
        if (snapshot.entries, snapshot.last_entry) == (self.position.entries, self.position.last_entry):
            return later
        keys, last = [record.key for record in later], self.position.last_entry.encode()
        if last not in keys:
            raise self._went_back()
        return later[keys.index(last) + 1 :]

    def _went_back(self) -> ReplicaStopped:
        return self.storage.stopped(
            f"the cluster went back in time, and may lack some of the {self.position.index} commands that were "
            "applied here; open a new replica to continue without them"
        )

    def _apply_page(self, page: Page) -> Flow[None]:
        for record in page.records:
            if record.key.startswith(LOG):
                yield from self._change(self._apply_entry, record)
            elif record.key == WRITER:
                self.position.revision = record.revision
                yield from self._change(self._snapshots.on_claim, record, self.position, self.machine)
            elif record.key == SNAPSHOT:
                self._snapshots.on_snapshot(records.from_json(Snapshot, record.value))
        self.position.revision = page.revision
        self._check_running()
        for waiter, entries in dict(self._waiters).items():
            if entries <= self.position.entries:
                waiter.set(None)
        for listener in list(self.listeners):
            listener()
        if reason := self.machine.lacks_values:  # its claim would only hold up the replicas that have them
            self._snapshots.report_if_due(self.position, reason)
        else:
            self._snapshots.write_if_due(self.position)

    def _change(self, function: Callable[..., None], *arguments: Any) -> Flow[None]:
        """Run code of the user's class while nobody reads. If it fails, stop before a reader can see the state."""
        self._check_running()
        yield from self._host.begin_change()
        try:
            this_thread.is_in_command = True
            function(*arguments)
        except ReplicaStopped as error:
            self._stop(error)
        except BaseException as error:
            is_restore = function in (self._restore, self._adopt)
            self._stop_after(error, "loading the snapshot" if is_restore else f"command {self.position.index + 1}")
        finally:
            this_thread.is_in_command = False
            self._gate.end_change()
        self._check_running()

    def _restore(self, snapshot: Snapshot, data: bytes) -> None:
        self._check_code(snapshot.version)
        self._replace_state(snapshot, data)
        self.position = Position(**{name: getattr(snapshot, name) for name in vars(self.position)})

    def _replace_state(self, snapshot: Snapshot, data: bytes) -> None:
        self.machine.upgraded_fields = snapshot.fields
        self.machine.restore(data, snapshot.commands, snapshot.shape)
        self._publish()

    def _adopt(self, snapshot: Snapshot, data: bytes, entries: list[bytes]) -> None:
        """Build the present state again, from an earlier snapshot and the entries that were applied after it."""
        if snapshot.entries + len(entries) != self.position.entries:
            return  # a later snapshot was loaded meanwhile
        self._replace_state(snapshot, data)
        indexes, version = itertools.count(snapshot.index + 1), snapshot.version
        for content in map(records.decode_entry, entries):
            if isinstance(content, list):
                for command in content:
                    self.machine.apply(next(indexes), command)
            elif content.version > version:
                version = content.version
                self.machine.upgrade(content.fields)

    def _apply_entry(self, record: Record) -> None:
        position, machine = self.position, self.machine
        content = records.decode_entry(record.value)
        results = []
        if isinstance(content, list):
            is_own = self._sender.awaits(record.key)
            for command in content:
                result = machine.apply(position.index + 1, command)
                position.index += 1
                if is_own:
                    results.append(None if result is None else machine.detach(result))
        elif content.version > position.version:
            self._check_code(content.version)
            position.version = content.version
            machine.upgrade(content.fields)
        self._snapshots.on_entry(record.value)
        position.entries += 1
        position.last_entry = record.key.decode()
        position.log_bytes += len(record.value) + records.ENTRY_OVERHEAD
        if results:
            self._sender.on_applied(record.key, results)

    def _check_code(self, version: int) -> None:
        if version > self._code_version:
            raise self.storage.stopped(
                f"the object was upgraded to version {version}, but this code has version {self._code_version}; deploy "
                "the newer code"
            )

    # The end

    def _close(self) -> None:
        self._end(
            Phase.CLOSED,
            Rejected(f"the replica of {self.storage.name} is closed"),
            Indeterminate("the replica was closed before it applied the command, which may have been stored"),
        )

    def _stop_after(self, cause: BaseException, activity: str) -> None:
        error = self.storage.stopped(f"{activity} raised {cause!r}; correct the cause, and open a new replica")
        error.__cause__ = cause
        self._stop(error)
        if isinstance(cause, (KeyboardInterrupt, SystemExit)) and is_main_thread():
            raise cause  # the signal was meant for the program

    def _stop(self, error: ReplicaStopped) -> ReplicaStopped:
        if self._error is None:
            _log.error("%s", error, exc_info=error.__cause__)
        self._end(Phase.STOPPED, error, error)
        self._gate.obstacle = self._check_running
        return error

    def _end(self, phase: Phase, error: QuorateError, error_if_sent: QuorateError) -> None:
        if self._error is not None:
            return
        self._error, self.phase = error, phase
        _followers.discard(self)
        self._sender.fail_all(error, error_if_sent)
        self._snapshots.close()
        for waiter in list(self._waiters):
            waiter.set(None)
        cleanups, self._cleanups = self._cleanups, []
        for cleanup in cleanups:
            cleanup()

    # Forks

    def reset_after_fork(self) -> None:
        """Become a replica of the child process. The spawner then starts :meth:`_follow` again."""
        is_torn = self._gate.is_changing
        self._gate.reset_after_fork()
        if not self._host.spawner.may_block:
            self._error = self.storage.stopped("its event loop belongs to the parent process; open a new replica")
            self.phase, self._gate.obstacle = Phase.STOPPED, self._check_running
            return
        self.phase = Phase.LOADING
        self._sender.abandon_after_fork()
        self._sender = self._new_sender()  # with other keys than the parent's
        self._snapshots.forget_jobs()
        if is_torn:  # the fork came in the middle of a command
            self.machine, self.position = machine_of(self._class), Position()
            self._publish()
            self._gate.obstacle = self._wait_until_loaded

    def _wait_until_loaded(self) -> None:
        deadline = time.monotonic() + self.storage.timeout
        while self.phase is Phase.LOADING:
            if time.monotonic() > deadline:
                raise self._too_slow()
            time.sleep(CHECK_SECONDS)
        self._gate.begin_change()
        try:
            self._check_running()
            self._gate.obstacle = None
        finally:
            self._gate.end_change()


def _continues(position: Position, page: Page) -> bool:
    """Return whether a page has exactly the entries that were appended after a position."""
    count = sum([record.key.startswith(LOG) for record in page.records])
    return count == (0 if page.entries is None else page.entries - position.entries)


_followers: Final[weakref.WeakSet[Follower]] = weakref.WeakSet()


def _reset_in_child() -> None:
    for follower in list(_followers):
        follower.reset_after_fork()


after_fork(_reset_in_child)
