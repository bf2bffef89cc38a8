"""Records the history of the store's rows.

This module decodes the rows as docs/internals/state.md says, without Quorate's own code.

::

    RunHistory        one run, from its start to its erasure
    └ JournalSegment  the run's journal until the next restart(), or the next resume() that rewrites the journal

Each generated value contains a *token*, a unique string such as ``[s3.17]``. The value counts as durable once its token
has appeared in a row.
"""

import collections
import dataclasses
import math
import re
import types

import msgspec

from simulator.subjects import schedules

TOKEN = re.compile(r"\[[a-z]\w*\.\d+\]")
_TOKEN_BYTES = re.compile(TOKEN.pattern.encode())
_decode = msgspec.msgpack.decode
_RECORD_DEFAULTS = {
    "ended": None, "patches": (), "cancel": "", "signals": {}, "reason": "", "line": "", "repairs": (), "group": "",
    "is_repairing": False, "deadline": None, "begins": None, "is_queued": False, "limit": "", "admitted": 0.0,
    "has_ignored_cancel": False, "passed": -1, "priority": 0, "stage": None, "due": 0.0, "enqueued": 0.0,
    "is_cancel_by_parent": False, "is_unchecked": False, "has_random_id": False,
}  # fmt: skip
_STAGES = ("delayed", "waiting", "executing", "retrying")
_ENTRY_DEFAULTS = {
    "line": "", "position": 0, "ended": None, "error": None, "until": None, "resumed": 0.0, "shares_commit": False,
    "is_compensation": False, "failures": (), "runner": None, "level": 0, "rounds": 0,
}  # fmt: skip


@dataclasses.dataclass
class Write:
    """One commit, with the run's resulting ``record``. ``sent_at`` is when it was sent, by the sender's wall clock."""

    at: float
    record: types.SimpleNamespace
    process: object
    sent_at: float
    unread: dict
    """The values of the unread signals, by name."""
    executor: str = ""
    """For a task, the worker that has the claim."""
    tokens: frozenset = frozenset()
    """For a task, the tokens in its row."""
    has_retry: bool = False
    """Whether the journal of a task has the time of a next attempt."""
    suspects: tuple = ()
    """The names of the steps that are suspected of having killed a worker."""

    @property
    def stage(self):
        return self.record.stage if self.record.status == "running" else None

    @property
    def status(self):
        return "queued" if self.record.is_queued else self.record.status


@dataclasses.dataclass(eq=False)
class JournalSegment:
    """A run's journal from the run's start, a ``restart()`` or a rewrite by ``resume()``, until the next of these.

    Besides its stored fields, each of the ``entries`` has ``key``, ``stored_at``, and the ``write`` that stored it.
    """

    history: RunHistory
    since: float
    repair: dict | None
    """The entry of ``record.repairs`` for the ``resume()`` that began this segment, or None if it began otherwise."""
    until: float = math.inf
    entries: dict = dataclasses.field(default_factory=dict)
    writes: list = dataclasses.field(default_factory=list)
    items: dict = dataclasses.field(default_factory=dict)
    """The items of the run's output by number. A ``q.Retried`` item appears as its tuple ``numbers``."""
    has_restarted: bool = False
    replaced_outcomes: list = dataclasses.field(default_factory=list)
    """The stored outcomes that a later commit has overwritten. Each one is a bug: only ``resume()`` may do that."""

    @property
    def record(self):
        return self.writes[-1].record

    def outcomes(self):
        return sorted((entry for entry in self.entries.values() if entry.position), key=lambda entry: entry.position)


@dataclasses.dataclass(eq=False)
class RunHistory:
    """One run, from its start to its erasure. A later run with the same id has a history of its own."""

    workflow: str
    id: str
    since: float
    until: float = math.inf
    segments: list = dataclasses.field(default_factory=list)
    signals: dict = dataclasses.field(default_factory=dict)
    """For the value of each signal, the time at which it was first stored."""
    erased_at: float = math.inf
    """When a worker sent the commit that erased the run, by its own wall clock."""
    delivered_at: float = 0.0
    """When the last message of the run, such as its outcome for a parent, was deleted. Infinite while one remains."""

    @property
    def name(self):
        return f"{self.workflow}/{self.id}"

    @property
    def writes(self):
        return [write for segment in self.segments for write in segment.writes]

    @property
    def last(self):
        return self.segments[-1].writes[-1]

    @property
    def input(self):
        return self.segments[0].entries["input"].value["token"]

    def segment_at(self, time):
        return next(segment for segment in reversed(self.segments) if segment.since <= time)

    def statuses(self, begin, end):
        """Return the statuses that the run had between ``begin`` and ``end``."""
        writes = self.writes
        ends = [*(write.at for write in writes[1:]), self.until]
        return {write.status for write, until in zip(writes, ends, strict=True) if write.at <= end and until >= begin}


Effect = collections.namedtuple("Effect", "at key label token")
"""One write to a component of ``accounts.py``. ``label`` names the request, and ``token`` the method's execution."""


class StoreHistory:
    """Records every commit of a story. ``workflows`` maps the name of each workflow to its ``story.Node``."""

    def __init__(self, world, workflows):
        self.rows = collections.defaultdict(dict)
        """The current rows: ``rows[component, key][kind, name]`` is the stored value."""
        self.token_stored_at = {}
        """For each token, such as ``[s3.17]``, the time at which it first appeared in a stored row."""
        self.item_stored_at = {}
        """The same for each item of an output."""
        self.histories = []
        self.effects = []
        """An ``Effect`` for each write that a call or message has stored in an account, in order."""
        self.removed_reminders = {}
        """For each reminder's name, the time at which its row was last deleted, and its key, such as ``Account/a``."""
        self.given_up_messages = {}
        """By the stored bytes of each message that has failed too often, when Quorate stopped delivering it."""
        self.failed_messages = []
        """The time, the receiver and the method of each stored failure of a message."""
        self.values = {}
        """The current stored value of each account, by a name such as ``Account/a``."""
        self.schedules = schedules.ScheduleHistory(world)
        self._world = world
        self._workflows = workflows
        self._existing_runs = {}

    def history(self, workflow, id):
        """Return the history of the run that exists now under this id, or None."""
        return self._existing_runs.get((workflow, id))

    def find_rows(self, wanted_kind):
        """Return the component, the key and the name of each row of a kind."""
        return [(*address, name) for address, rows in self.rows.items() for kind, name in rows if kind == wanted_kind]

    def histories_of(self, name, begin=0.0, end=math.inf):
        """Return the histories of the runs called ``name`` (``A/r1``) that existed between ``begin`` and ``end``."""
        return [
            history
            for history in self.histories
            if history.name == name and history.since <= end and history.until >= begin
        ]

    def record_commit(self, changes, process, sent_at):
        """Record the rows that one transaction has changed."""
        world, rows_by_key = self._world, {}
        for component, key, kind, name, value in changes:
            rows_by_key[component, key] = rows = self.rows[component, key]
            if value is None:
                if rows.pop((kind, name), None) is not None and kind == "reminder":
                    self.removed_reminders[name] = world.now, f"{component}/{key.decode()}"
                continue
            rows[kind, name] = value
            for token in _TOKEN_BYTES.findall(value[:5000]):
                self.token_stored_at.setdefault(token.decode(), world.now)
            if kind == "failed":
                self.given_up_messages.setdefault(value, world.now)
            elif kind == "message" and (message := self.read_message(value))[2]:
                self.failed_messages.append((world.now, *message[:2]))
        for (component, key), rows in rows_by_key.items():
            if component in self._workflows and key:
                self._record_run(component, key.decode(), rows, process, sent_at)
            elif component in schedules.COMPONENTS:
                self.schedules.record_write(component, key.decode(), _read_head(rows).value, process)
            elif not component.startswith(("limit:", "outbox:")) and component not in self._workflows:
                self._record_account(f"{component}/{key.decode()}", rows, process)
            world.on_cue("landed", f"{component}/{key.decode()}", process)

    def _record_account(self, name, rows, process):
        value = _read_head(rows).value or []
        for label, token in value:
            if [label, token] not in self.values.get(name, ()):
                self.effects.append(Effect(self._world.now, name, label, token))
                self._world.note(f"stores the effect {label!r} in {name}", process)
        self.values[name] = value

    @staticmethod
    def read_message(data):
        """Return the receiver, the method and the number of failures of a stored message."""
        _, component, key, _, method, _, _, _, failures, *_ = _decode(data)
        return f"{component}/{key.decode()}", method, failures

    def items(self, component, key, map):
        """Return the current items of the state map ``map`` of one key, by item name."""
        rows = self.rows.get((component, key.encode()), {})
        return _read_map(rows, _read_head(rows), map)

    def _record_run(self, workflow, id, rows, process, sent_at):
        world, head, history = self._world, _read_head(rows), self.history(workflow, id)
        record = head.value and types.SimpleNamespace(**_RECORD_DEFAULTS | head.value)
        if history is not None and (not record or record.started != history.last.record.started):
            # A parent may also replace its failed child, and an operator may remove a whole workflow.
            self._record_erasure(history, process, math.inf if record or process.name == "caller" else sent_at)
            history = None
        if not record:
            return
        write = Write(world.now, record, process, sent_at, {})
        history = history or self._begin_history(workflow, id)
        if any(kind == "message" for kind, _ in rows):
            history.delivered_at = math.inf
        else:
            history.delivered_at = min(history.delivered_at, world.now)
        previous = history.last if history.segments else None
        segment = _segment_for_write(history, write)
        entries = _read_journal(rows, head, record)
        write.suspects = tuple(entry.name for entry in entries.values() if entry.level or entry.rounds)
        self._record_journal(segment, entries, write)
        for signal in _read_map(rows, head, "signals").values():
            write.unread.setdefault(signal["name"], []).append(value := _decode(signal["value"]))
            history.signals.setdefault(value, world.now)
        for name, batch in _read_map(rows, head, "outputs").items():
            for number, item in enumerate(batch[1], batch[0]) if name != "." else ():
                segment.items.setdefault(number, tuple(item) if isinstance(item, list) else _decode(item))
                self.item_stored_at.setdefault(segment.items[number], world.now)
        self._note_status(history, previous, write)

    def record_task(self, task, id, row, value, process, sent_at):
        """Record the row of a task as a run of one step. ``task_keys.py`` has decoded ``row`` from ``value``."""
        if task in schedules.COMPONENTS:
            self.schedules.record_write(task, id, row and {"started": row.enqueued, "ended": row.ended}, process)
            return
        world, history = self._world, self.history(task, id)
        if history is not None and (row is None or row.incarnation != history.last.record.incarnation):
            is_replaced = row is not None and history.last.status != "completed"  # by a parent that was resumed
            is_removed = process.name == "caller" and history.last.record.ended is None
            self._record_erasure(history, process, math.inf if is_replaced or is_removed else sent_at)
            history = None
        if row is not None:
            self._record_row(history or self._begin_history(task, id), row, value, process, sent_at)
        world.on_cue("landed", f"{task}/{id}", process)

    def _record_row(self, history, row, value, process, sent_at):
        world, previous = self._world, history.last if history.segments else None
        entries = _read_task_journal(row)
        tokens = frozenset(token.decode() for token in _TOKEN_BYTES.findall(row.input[:5000] + value[:5000]))
        for token in tokens:
            self.token_stored_at.setdefault(token, world.now)
        entry = row.entry or {}
        write = Write(
            world.now, _read_task_record(row), process, sent_at, {}, row.claim[0] if row.claim else "", tokens,
            has_retry=bool(entry.get("until")), suspects=(row.task,) * bool(entry.get("level") or entry.get("rounds")),
        )  # fmt: skip
        history.delivered_at = math.inf if row.parents else min(history.delivered_at, world.now)
        if previous is None:
            history.segments.append(JournalSegment(history, write.at, None))
        elif previous.record.ended is not None and row.ended is None:
            (former := history.segments[-1]).until = write.at
            repair = row.repairs[-1] if row.repairs != previous.record.repairs else None
            assert repair is not None, f"{history.name} is open again without a resume()"
            history.segments.append(
                JournalSegment(history, write.at, repair, entries={"input": former.entries["input"]})
            )
        history.segments[-1].writes.append(write)
        if write.stage not in (None, previous and previous.stage):
            world.note(f"stores {history.name} as {write.stage}", process)
            world.on_cue(write.stage, history.name, process)
        self._record_journal(history.segments[-1], entries, write)
        self._note_status(history, previous, write)

    def _begin_history(self, workflow, id):
        self.histories.append(history := RunHistory(workflow, id, self._world.now))
        self._existing_runs[workflow, id] = history
        return history

    def _record_erasure(self, history, process, erased_at):
        history.until = history.segments[-1].until = self._world.now
        history.erased_at = erased_at
        del self._existing_runs[history.workflow, history.id]
        self._world.note(f"erases {history.name}", process)
        self._world.on_cue("erased", history.name, process)

    def _note_status(self, history, previous, write):
        world, record, process = self._world, write.record, write.process
        if previous is None or previous.status != write.status:
            reason = f" at {record.line}" * bool(record.line) + f": {record.reason[:200]}" * bool(record.reason)
            world.note(f"stores {history.name} as {write.status}{reason}", process)
            world.on_cue(write.status, history.name, process)

    def _record_journal(self, segment, entries, write):
        for key, entry in entries.items():
            previous = segment.entries.get(key)
            if previous is not None and (previous.position, previous.ended) == (entry.position, entry.ended):
                entry.stored_at, entry.write = previous.stored_at, previous.write
                continue
            entry.stored_at, entry.write = write.at, write
            if previous is not None and previous.position and not write.record.is_repairing:
                segment.replaced_outcomes.append(previous)
            if entry.position:
                outcome = entry.error["message"] if entry.error else repr(entry.value)
                text = f"stores outcome {entry.position} of {segment.history.name}, {entry.name}: {outcome[:120]}"
                self._world.note(text, write.process)
        segment.entries = entries


def _segment_for_write(history, write):
    """Add a write to its journal segment, and return that segment.

    A restart begins a new segment, and so does a ``resume()`` that rewrites the journal.
    """
    record, previous = write.record, history.segments[-1] if history.segments else None
    if previous is None:
        history.segments.append(JournalSegment(history, write.at, None))
    elif record.incarnation != previous.record.incarnation:
        previous.until, previous.has_restarted = write.at, True
        history.segments.append(JournalSegment(history, write.at, None))
    elif record.is_repairing and (not previous.record.is_repairing or record.repairs != previous.record.repairs):
        previous.until = write.at
        history.segments.append(JournalSegment(history, write.at, record.repairs[-1], entries=previous.entries))
    history.segments[-1].writes.append(write)
    return history.segments[-1]


def _read_task_record(row):
    """Return the fields of a task's row under the names that they have in the record of a workflow's run."""
    is_open = row.state in _STAGES
    fields = {name: value for name, value in vars(row).items() if name in _RECORD_DEFAULTS} | {
        "incarnation": row.incarnation, "epoch": 0, "started": row.enqueued, "parents": len(row.parents),
        "status": "running" if is_open else row.state, "stage": row.state if is_open else None,
        "is_queued": row.state == "delayed", "begins": row.due if row.due > row.enqueued else None,
        "cancel": row.cancel and ("requested" if row.ended is None else "raised"),
        "is_cancel_by_parent": row.cancel == "parent" and row.state != "completed",
        "is_unchecked": row.signature is not None,
    }  # fmt: skip
    return types.SimpleNamespace(**_RECORD_DEFAULTS | fields)


def _read_task_journal(row):
    """Return the journal that a workflow with one step would have. A task's input maps names to arguments."""
    order, *_ = _decode(row.input).values()
    entries = {"input": {"kind": "input", "name": "input", "started": row.enqueued, "value": order}}
    value = _decode(row.entry["value"]) if row.state == "completed" else None
    if row.entry is not None:
        position = int(row.state in ("completed", "failed"))
        fields = {"name": row.task, "arguments": ["0", order["token"]], "value": value, "position": position}
        entries[f"{row.task}#1"] = row.entry | fields
    if row.ended is not None:
        entries["end"] = {"kind": "end", "name": "end", "ended": row.ended, "value": value, "error": row.error}
    return {
        key: types.SimpleNamespace(**_ENTRY_DEFAULTS | {"arguments": None} | entry, key=key)
        for key, entry in entries.items()
    }


def _read_head(rows):
    """Decode the head, which is the main row of a key. A key without that row gets an empty head."""
    data = rows.get(("head", b""), b"\x92\x00\x90")
    fields = dict(enumerate(_decode(data[1:] if data[0] < 5 else data)))
    return types.SimpleNamespace(
        value=next(iter(fields[1]), None), generations=fields.get(6) or {}, incarnation=fields.get(9, 0),
        journal=fields.get(14, ()),
    )  # fmt: skip


def _read_map(rows, head, map):
    prefix = f"{map}/{head.generations.get(map, head.incarnation)}/".encode()
    return {
        name[len(prefix) :].decode(): _decode(value)
        for (kind, name), value in rows.items()
        if kind == "item" and name.startswith(prefix)
    }


def _read_journal(rows, head, record):
    entries = {}
    for key, *fields in head.journal:
        if len(fields) == 1:
            entries[key] = fields[0]
        elif len(fields) == 2:
            time = fields[0] or (record.started if key == "input" else record.ended)
            entries[key] = {"kind": key, "name": key, "started": time, "ended": time, "value": fields[1]}
        else:
            position, ended, _, _, arguments, value = fields[:6]
            entries[key] = {"kind": "step", "name": key.rpartition("#")[0], "position": position, "ended": ended}
            entries[key] |= {"arguments": arguments, "value": value}
    entries |= _read_map(rows, head, "journal")
    for key, entry in entries.items():
        decoded = {name: _decode(entry[name]) if entry.get(name) else None for name in ("arguments", "value")}
        entries[key] = types.SimpleNamespace(**_ENTRY_DEFAULTS | entry | decoded, key=key)
    return entries
