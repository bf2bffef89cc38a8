"""Follows the keys that hold the rows of tasks, and decodes them without Quorate's own code.

docs/internals/tasks.md has the format. A row is in its key of ``task-ids``, unless that holds a place. Then the row is
at that place in ``task-waiting``, or behind the stamp of its claim in ``task-claims``.
"""

import re
import types

import msgspec

from quorate.store.views import EventKind

_KEY = re.compile(rb"/task-([a-z]+)/(.*)", re.DOTALL)
_PLACE = rb"([^/]+)/[^/]*/[0-9a-f]{11}/[0-9a-f]{21}"
"""A place without the id at its end: the task, its lane, the due time and the number."""
_ROW_KEY = re.compile(rb"/task-(?:ids/([^/]+)/|(?:claims|waiting)/%b)" % _PLACE)
_TOKEN_END = 25
_decode = msgspec.msgpack.decode
_DEFAULTS = {
    "group": "", "priority": 0, "deadline": None, "signature": None, "has_random_id": False, "source": b"",
    "claim": None, "entry": None, "cancel": "", "repairs": (), "reason": "", "line": "", "error": None, "ended": None,
    "parents": (), "is_erased": False,
}  # fmt: skip


def name_runs(command):
    """Return a command in which the key of each row has the form that the key of a workflow's run has."""
    command = _ROW_KEY.sub(lambda match: b"/state/%b/" % (match[1] or match[2]), command)
    return command.replace(b"/task-waiting/", b"/state/")  # a claim names only the lanes


class TaskKeys:
    """The keys of all tasks. ``on_row(task, id, row, value)`` gets each change of a row, which is None once erased."""

    def __init__(self, on_row):
        self.values = {}
        """By the folder and the rest of each key."""
        self._on_row = on_row

    def record_commit(self, events):
        """Note the events of one transaction, and return whether any of them concerns tasks."""
        changed, has_tasks = {}, False
        for event in events:
            if (match := _KEY.fullmatch(event.name, event.name.find(b"/task-"))) is None:
                continue
            has_tasks = True
            if event.kind is EventKind.PUT:
                self.values[match.groups()] = event.value
            else:
                self.values.pop(match.groups(), None)
            if row_key := _ROW_KEY.search(event.name):
                changed[row_key[1] or row_key[2], event.name[row_key.end() :]] = None
        for task, id in changed:
            self._on_row(task.decode(), id.decode(), *self._read(task, id))
        return has_tasks

    def _read(self, task, id):
        if (value := self.values.get((b"ids", b"%b/%b" % (task, id)))) is None:
            return None, b""
        fields = {}
        if value.startswith(b"@"):
            (value,) = filter(None, (self.values.get((folder, value[1:])) for folder in (b"waiting", b"claims")))
        if value.startswith(b"!"):
            end = 5 + int(value[1:5], 16)
            fields, value = {"state": "executing", "claim": _decode(value[5:end])}, value[end:]
        if value.startswith(b"+"):
            fields["input"] = self.values[b"inputs", b"%b/%b" % (task, value[1:_TOKEN_END])]
            value = value[_TOKEN_END:]
        row = types.SimpleNamespace(**_DEFAULTS | _decode(value) | fields)
        return None if row.is_erased else row, value
