"""A ``StateStore`` that behaves as the PostgreSQL store does, without its SQL. It passes ``StateStoreSuite``.

It models two ways in which a commit can be late:

* The commit waits for a standby server. It has passed the version checks and holds its locks, but reads do not see it
  yet. Later commits of the same key wait for it, and so does the next owner of the key's slot.
* The commit is held up in a proxy. It holds no locks, so later reads and later writes both overtake it.
"""

import itertools

from sortedcontainers import SortedDict

from quorate.app.state.store import TIMED, Due, Match, Row
from quorate.errors import ConnectionLost, LimitExceeded, Moved, Unreachable

LOCK_POLL_SECONDS = 0.05
TIMEOUT_SECONDS = 5.0


class Database:
    """The simulated database server.

    ``on_rows`` is called with the rows that a commit has changed. ``fate_of`` returns the fault to inject into a
    commit, or None.
    """

    def __init__(self, world, latency, commit_latency, on_rows, fate_of, value_max=1 << 20):
        self.world = world
        self.latency = latency
        self.commit_latency = commit_latency
        self.on_rows = on_rows
        self.fate_of = fate_of
        self.value_max = value_max
        self.entries_max = 1000 if value_max > 10_000 else 12
        self.heads = SortedDict()
        """The version and the bytes of each key's main row, its *head*. A deleted head keeps its version."""
        self.entries = SortedDict()
        """All rows other than heads, each with its slot, sorted by component, kind, key, slot and name."""
        self.epochs = {}
        """For each component and slot, the epoch of its latest owner. A commit with another epoch is refused."""
        self.seals = {}
        """For each component and index, the id of the index's last complete build, called its *seal*."""
        self.locked = []
        """The addresses of the locked keys. A commit locks its key while it waits for a standby server."""
        self.versions = itertools.count(1)
        self.is_full = False
        self.down_until = self.flaky_until = 0.0

    def set_full(self, is_full):
        self.is_full = is_full

    def check(self, commit):
        """Raise ``Moved`` or ``LimitExceeded`` if the database has to refuse ``commit``."""
        address = commit.address
        version = self.heads.get((address.component, address.key), (0, b""))[0]
        if self.epochs.get((address.component, address.slot)) != commit.epoch or version != commit.version:
            raise Moved("the slot has another owner, or the key has another version")
        if self.is_full and not commit.is_deletion:
            raise LimitExceeded("the database is full")
        sizes = [len(commit.head or b""), *(len(entry.value or b"") for entry in commit.entries)]
        if max(sizes) > self.value_max or len(commit.entries) > self.entries_max:
            raise LimitExceeded("the commit is too large")

    def store(self, commit, process, sent_at):
        address, version, rows = commit.address, commit.version, []
        if commit.head is not None:
            version = next(self.versions)
            self.heads[address.component, address.key] = version, commit.head
            rows.append((address.component, address.key, "head", b"", commit.head or None))
        for entry in commit.entries:
            sort_key = (*_sort_key_prefix(address, entry.kind), entry.name)
            if entry.value is None:
                self.entries.pop(sort_key, None)
            else:
                self.entries[sort_key] = entry, address.slot
            rows.append((address.component, address.key, entry.kind, entry.name, entry.value))
        self.on_rows(rows, process, sent_at)
        return version

    def select(self, *prefix, start=()):
        """Yield the sort key, the entry and the slot of each entry whose sort key begins with ``prefix``."""
        for sort_key in self.entries.irange((*prefix, *start)):
            if sort_key[: len(prefix)] != prefix:
                return
            yield sort_key, *self.entries[sort_key]


def _sort_key_prefix(address, kind):
    return address.component, kind, address.key, str(address.slot) if kind in TIMED else ""


class Store:
    """One worker's ``StateStore``, which sends its requests to the simulated ``Database``."""

    identity = "simulated database"

    def __init__(self, database, process):
        self.entries_max, self.value_max = database.entries_max, database.value_max
        self._database = database
        self._world = database.world
        self._process = process

    def _query(self, function, is_blocked=lambda: False):
        """Call ``function`` in the simulated server once ``is_blocked()`` is false. Return a future for its result."""

        def arrive():
            if self._world.now < self._database.down_until:
                self._answer(future, Unreachable("the database does not accept connections"))
            elif self._world.now < self._database.flaky_until and self._process.rng.random() < 0.4:
                self._answer(future, Unreachable("the connection was lost during a read"))
            elif is_blocked():
                self._world.after(LOCK_POLL_SECONDS, arrive)
            else:
                self._answer(future, _result_or_error(function))

        future = self._process.loop.create_future()
        self._world.after(self._process.latency(self._database.latency), arrive)
        return future

    def _answer(self, future, outcome, seconds=0.0):
        def resolve():
            if not future.done():
                (future.set_exception if isinstance(outcome, Exception) else future.set_result)(outcome)

        seconds += self._process.latency(self._database.latency)
        self._world.after(seconds, self._process.loop.call_soon, resolve)

    # Writing

    async def take(self, slot_id, epoch):
        def take():
            if database.epochs.get(slot_id, 0) > epoch:
                raise Moved("the slot has a later owner")
            database.epochs[slot_id] = epoch

        database = self._database
        await self._query(take, lambda: any((locked.component, locked.slot) == slot_id for locked in database.locked))

    def commit(self, commit):
        database, process, world, address = self._database, self._process, self._world, commit.address
        future, sent_at = process.loop.create_future(), process.wall_time()
        fate = database.fate_of(b"/state/%b/%b" % (address.component.encode(), address.key), process)
        fault, seconds = fate or ("", 0.0)

        def arrive():
            if address in database.locked:
                world.after(LOCK_POLL_SECONDS, arrive)
            elif error := _result_or_error(lambda: database.check(commit)):
                answer(error)
            else:
                database.locked.append(address)
                world.after(
                    process.latency(database.commit_latency) + (0.0 if fault == "overtaken" else seconds), make_visible
                )

        def make_visible():
            database.locked.remove(address)
            answer(database.store(commit, process, sent_at))

        def answer(outcome):
            if fault in ("", "slow"):
                self._answer(future, outcome)

        if process.is_dead:
            return future
        if fault == "refused" or world.now < database.down_until:
            self._answer(future, Unreachable("the database does not accept connections"))
            return future
        if fault not in ("lost", "failed"):
            world.after(process.latency(database.latency) + (seconds if fault == "overtaken" else 0.0), arrive)
        fallback_error = (
            OSError("the driver has failed") if fault == "failed" else ConnectionLost("the connection was lost")
        )
        # This error has no effect if the real answer arrives first.
        self._answer(future, fallback_error, TIMEOUT_SECONDS if fault in ("", "slow") else database.commit_latency)
        return future

    # Reading

    def _report_read(self, address):
        self._world.on_cue("read", f"{address.component}/{address.key.decode('latin-1')}", self._process)

    def load(self, address):
        self._report_read(address)
        return self._query(lambda: self._database.heads.get((address.component, address.key), (0, b"")))

    async def get(self, address, kind, name):
        return await self._query(
            lambda: self._database.entries.get((*_sort_key_prefix(address, kind), name), (None,))[0]
        )

    async def scan(self, address, kind, start, end, limit):
        def scan():
            entries = (entry for _, entry, _ in self._database.select(*_sort_key_prefix(address, kind), start=(start,)))
            return [entry for entry in itertools.islice(entries, limit) if entry.name < end]

        self._report_read(address)
        return await self._query(scan)

    async def due(self, slot_id, until):
        def find():
            rows = (row for kind in sorted(TIMED) for row in self._database.select(slot_id[0], kind))
            due_entries = [
                Due(sort_key[2], due_entry.kind, due_entry.name, due_entry.due)
                for sort_key, due_entry, slot in rows
                if slot == slot_id[1]
            ]
            not_yet_due = sorted(
                (due_entry for due_entry in due_entries if due_entry.due > until), key=lambda due_entry: due_entry.due
            )
            return [due_entry for due_entry in due_entries if due_entry.due <= until] + not_yet_due[:1]

        for entry in await self._query(find):
            yield entry

    async def keys(self, component, start, limit):
        def find():
            heads = self._database.heads
            return [key for name, key in heads.irange((component, start)) if name == component and heads[name, key][1]]

        return (await self._query(find))[:limit]

    async def entries(self, component, kind, of, after, limit):
        def find():
            prefix = (component, kind) if of is None else _sort_key_prefix(of, kind)
            previous_sort_key = () if after is None else (*_sort_key_prefix(after, kind), after.name)
            return [
                Row(component, sort_key[2], kind, slot if kind in TIMED else None, entry.name, entry.value, entry.due)
                for sort_key, entry, slot in self._database.select(*prefix)
                if sort_key > previous_sort_key
            ]

        return (await self._query(find))[:limit]

    # Indexes

    def _matches(self, range):
        rows = sorted(
            (entry.name + sort_key[2], entry.name, sort_key[2]) for sort_key, entry, _ in self._index_entries(range)
        )
        heads, build_id = self._database.heads, self._database.seals.get((range.component, range.index), b"")
        matches = [
            Match(name, key, heads.get((range.component, key), (0, b""))[1])
            for position, name, key in rows
            if range.start <= position < range.end
        ]
        return matches, build_id

    def _index_entries(self, range):
        return self._database.select(range.component, "index")

    async def search(self, range, limit, reverse):
        matches, build_id = await self._query(lambda: self._matches(range))
        return (matches[::-1] if reverse else matches)[:limit], build_id

    async def count(self, range):
        matches, build_id = await self._query(lambda: self._matches(range))
        return len(matches), build_id

    async def seal(self, component, index, seal):
        """Store ``seal``, the id of the index's last complete build."""
        await self._query(lambda: self._database.seals.update({(component, index): seal}))


def _result_or_error(function):
    """Return the result of ``function``, or the ``Moved`` or ``LimitExceeded`` error that it raises."""
    try:
        return function()
    except (Moved, LimitExceeded) as error:
        return error
