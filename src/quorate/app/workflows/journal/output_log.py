"""Stores the items that a run emits to its outputs, in the map ``outputs`` of its key. The format has version 1.

::

    .                          the summary: each output's last item number, and the id of run()'s last stored item
    <output>/<last number>     a batch of items that one step emitted, or that run() emitted between two outcomes

Each commit of batches rewrites the summary. Items have ids, so that none is stored twice. An item that ``run()`` itself
emits is identified by the position of the last outcome before it, and by a counter that restarts at each outcome. A
replay emits the same ids, and so adds nothing. An item that a step emits is identified by its attempt and by its index
in that attempt, so the step can safely send it again after the run has moved to another worker.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import deque
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from typing import Final, TypeAlias, final

import msgspec

from quorate.app.core._core import Changes, Deadlines
from quorate.app.state.store import Entry
from quorate.app.state.view import StateView
from quorate.errors import InvalidArgument, Unsupported

__all__ = [
    "BATCH_BYTES",
    "ITEMS_MAX",
    "ITEM_BYTES_MAX",
    "TOO_MANY_ITEMS",
    "OutputLog",
    "OutputPage",
    "RunItem",
    "take_batch",
]

VERSION: Final = 1
ITEMS_MAX: Final = 100_000
ITEM_BYTES_MAX: Final = 64 << 10
BATCH_BYTES: Final = 64 << 10
"""A batch is full once its items add up to more than this many bytes."""
OUTPUTS_PER_COMMIT_MAX: Final = 8
"""The most outputs whose items are stored in one commit."""
RETRIED_NUMBERS_MAX: Final = 10_000
"""How many items one ``Retried``, the notice that tells readers to discard items, may list."""
PAGE_BATCHES: Final = 64
PAGE_BYTES: Final = 512 << 10
RECENT_BATCHES: Final = 8
"""How many batches of an output stay in memory while it has readers."""
TOO_MANY_ITEMS: Final = f"a run emits at most {ITEMS_MAX:,} items: emit larger ones, or call self.restart() before that"
_MAP: Final = "outputs"
_SUMMARY: Final = "."

Item: TypeAlias = bytes | tuple[int, ...]
"""An encoded item, or a ``Retried`` in its stored form: the numbers of the items that readers must discard."""
Emitted: TypeAlias = tuple[str, bytes]
"""The name of an output, and an encoded item."""
RunItem: TypeAlias = tuple[tuple[int, int], str, bytes, str]
"""An item that ``run()`` has emitted, as (id, output, encoded item, source line). The id is the position of the last
outcome before the item, and a counter of the items emitted since that outcome."""

_encode: Final = msgspec.msgpack.Encoder().encode


class _Batch(msgspec.Struct, array_like=True, gc=False):
    """One row: consecutive items of one output. ``first`` is the number of the first item."""

    first: int
    items: list[Item]
    step: str
    """The key of the step that emitted the items. Empty if ``run()`` itself emitted them, and for a ``Retried``."""
    position: int
    """If ``run()`` itself emitted the items, the journal position of the last outcome before them. Otherwise 0."""

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + len(self.items))


class _AttemptProgress(msgspec.Struct, array_like=True):
    """What the last attempt of an unfinished step has stored so far.

    ``count`` is how many items the attempt has stored. ``firsts`` maps each output to the attempt's first item number.
    """

    attempt: str
    count: int
    firsts: dict[str, int]


class _Summary(msgspec.Struct, omit_defaults=True):
    """The one row that describes all outputs of a run. Each commit of items rewrites it."""

    version: int
    ends: dict[str, int] = {}
    """The last item number of each output."""
    dropped: dict[str, int] = {}
    """The last item number of each output at the latest ``restart()``, which dropped all items up to that number."""
    count: int = 0
    """How many items count toward ``ITEMS_MAX``."""
    last_emit: tuple[int, int] = (0, 0)
    """The id of the last stored item that ``run()`` itself has emitted; see ``RunItem``."""
    marks: dict[str, _AttemptProgress] = {}
    """The progress of each unfinished step that has emitted items, by the step's key."""


class OutputPage(msgspec.Struct, array_like=True):
    """The items numbered above ``after``. If ``restart()`` has dropped items, ``after`` is higher than requested."""

    started: float
    """When the run was started."""
    after: int
    items: list[Item]
    is_last: bool = False


def take_batch(items: Iterable[Emitted]) -> list[Emitted]:
    """Return as many items from the front of ``items`` as fit into one commit."""
    batch, size, names = list[Emitted](), 0, set[str]()
    for item in items:
        batch.append(item)
        names.add(item[0])
        size += len(item[1]) + 5
        if size > BATCH_BYTES or len(names) == OUTPUTS_PER_COMMIT_MAX:
            break
    return batch


@final
class OutputLog:
    """The outputs of one run.

    Each write is a separate commit. If a commit fails, the run is loaded again, with a new instance of this class.
    """

    def __init__(self, state: StateView) -> None:
        self.attempts: Final[dict[str, str]] = {}
        """The id of each attempt that is running in this worker, by the key of its step."""
        self._state = state
        self._rows = state.map(_MAP, _Batch)
        self._summary = _Summary(VERSION)
        self._durable_ends: dict[str, int] = {}
        """For each output, the number of the last durable item. Readers see no later one."""
        self._recent_batches: dict[str, deque[_Batch]] = {}
        """For each output that has had a waiting reader, its newest batches. They save reads from the store."""
        self._readers: dict[asyncio.Future[None], None] = {}

    async def load(self) -> None:
        """Read the summary. Call this only for a run that exists."""
        self._summary = await self._state.map(_MAP, _Summary).get(_SUMMARY) or self._summary
        if self._summary.version > VERSION:
            raise Unsupported(f"a later version of Quorate has stored the outputs of {self._state.key.shown}: upgrade")
        self._durable_ends = dict(self._summary.ends)

    # Writing

    def forget_finished_steps(self, open_steps: Container[str]) -> None:
        """Stop tracking which items a step has stored, for each step whose key is not in ``open_steps``."""
        if self._summary.marks:
            self._summary.marks = {key: progress for key, progress in self._summary.marks.items() if key in open_steps}

    async def store_run_items(self, emitted: list[RunItem]) -> str:
        """Store the output items that ``run()`` itself has emitted, except those that are already stored.

        Returns the source line of the first item that exceeds ``ITEMS_MAX``, or an empty string.
        """
        summary = self._summary
        new_emits = [emit for emit in emitted if emit[0] > summary.last_emit]
        for position, group in itertools.groupby(new_emits, key=lambda emit: emit[0][0]):
            emits = deque(group)
            while emits:
                await self._prepare_write()
                if summary.count >= ITEMS_MAX:
                    return emits[0][3] or "?"
                items = take_batch(emit[1:3] for emit in itertools.islice(emits, ITEMS_MAX - summary.count))
                summary.last_emit = [emits.popleft() for _ in items][-1][0]
                await self._store(self._assign_numbers(items, "", position))
        return ""

    async def append(self, step: str, attempt: str, index: int, items: Sequence[Emitted]) -> bool:
        """Store items that an attempt of ``step`` has emitted. ``index`` counts the attempt's items before these.

        Skips the items that are already stored, and does nothing if a later attempt has begun. Returns False if the run
        would exceed ``ITEMS_MAX`` items.
        """
        await self._prepare_write()
        progress = self._summary.marks.get(step) or _AttemptProgress(attempt, 0, {})
        if progress.attempt != attempt or self.attempts.get(step, attempt) != attempt or index > progress.count:
            return True
        items = items[progress.count - index :]
        if self._summary.count + len(items) > ITEMS_MAX:
            return False
        batches = self._assign_numbers(items, step, 0)
        progress.count += len(items)
        progress.firsts = {name: batch.first for name, batch in batches.items()} | progress.firsts
        self._summary.marks[step] = progress
        await self._store(batches)
        return True

    def has_items_of(self, step: str) -> bool:
        """Return whether an earlier attempt of an unfinished step has emitted items."""
        return step in self._summary.marks

    async def retract_step(self, step: str) -> None:
        """Tell the readers to discard the items of a step's last attempt."""
        await self._state.wait_until_durable()
        for name, first in self._summary.marks[step].firsts.items():
            batches = self._scan(name, first - 1)
            await self._retract(name, [n async for batch in batches if batch.step == step for n in batch.numbers])
        self._summary.marks.pop(step, None)
        await self._prepare_write()
        await self._store({})

    async def retract_forgotten(self, position: int, kept: Container[str]) -> None:
        """Tell the readers to discard the items from the part of the run that ``resume()`` has rewound.

        These are the items of each step whose key is not in ``kept``, and the items that ``run()`` itself emitted after
        the outcome at ``position``. It is safe to repeat this after a crash.
        """
        summary, count = self._summary, 0
        for name in list(summary.ends):
            is_kept: dict[int, bool] = {}
            async for batch in self._scan(name, 0):
                if isinstance(batch.items[0], tuple):
                    for number in batch.items[0]:
                        is_kept.pop(number, None)
                else:
                    is_valid = batch.step in kept if batch.step else batch.position < position
                    is_kept.update(dict.fromkeys(batch.numbers, is_valid))
            await self._retract(name, [number for number, is_valid in is_kept.items() if not is_valid])
            count += sum(is_kept.values())
        await self._prepare_write()
        summary.count, summary.marks, summary.last_emit = count, {}, min(summary.last_emit, (position, 0))
        await self._store({})

    def restart(self) -> tuple[str, str, bytes] | None:
        """Drop all items, but continue their numbering.

        Returns (map, row name, row value): the caller must clear that map, and then write this summary row into it.
        Returns None if the run has never stored an item.
        """
        if not (ends := self._summary.ends):
            return None
        self._summary = _Summary(VERSION, dict(ends), dict(ends))
        return _MAP, _SUMMARY, _encode(self._summary)

    async def _retract(self, name: str, numbers: list[int]) -> None:
        """Append ``Retried`` items to the output ``name``, which tell readers to discard the items ``numbers``."""
        for start in range(0, len(numbers), RETRIED_NUMBERS_MAX):
            await self._prepare_write()
            number = self._summary.ends[name] = self._summary.ends[name] + 1
            await self._store({name: _Batch(number, [tuple(numbers[start : start + RETRIED_NUMBERS_MAX])], "", 0)})

    async def _prepare_write(self) -> None:
        """Load the run's key, and raise if the key refuses writes. Await nothing between this and :meth:`_store`."""
        if not self._state.key.is_loaded:
            await self._state.prepare()
        if (refusal := self._state.refusal) is not None:
            raise type(refusal)(*refusal.args)

    def _assign_numbers(self, items: Sequence[Emitted], step: str, position: int) -> dict[str, _Batch]:
        ends, batches = self._summary.ends, dict[str, _Batch]()
        for name, data in items:
            number = ends[name] = ends.get(name, 0) + 1
            if name not in batches:
                batches[name] = _Batch(number, [], step, position)
            batches[name].items.append(data)
        self._summary.count += len(items)
        return batches

    async def _store(self, batches: dict[str, _Batch]) -> None:
        head, changes = self._state.key.latest, Changes()
        generation = head.generation(_MAP)
        if _MAP not in (head.generations or ()):
            changes.generations[_MAP] = generation
        rows = {_row_name(name, batch.numbers[-1]): _encode(batch) for name, batch in batches.items()}
        for name, value in (rows | {_SUMMARY: _encode(self._summary)}).items():
            changes.add(Entry("item", f"{_MAP}/{generation}/{name}".encode(), value))
        await self._state.save(changes)
        for name, batch in batches.items():
            self._durable_ends[name] = max(self._durable_ends.get(name, 0), batch.numbers[-1])
            if name in self._recent_batches:
                self._recent_batches[name].append(batch)
        self.wake_readers()

    # Reading

    @property
    def is_empty(self) -> bool:
        """Whether no output has a durable item."""
        return not self._durable_ends

    def wake_readers(self) -> None:
        """Wake all readers that are in :meth:`wait`."""
        for reader in self._readers:
            _release(reader)

    def start_number(self, name: str, after: int | None) -> int:
        """Return the number after which a reader continues. Raises InvalidArgument if ``after`` is past the end."""
        if after is None:
            return self._summary.dropped.get(name, 0)
        if after > (end := self._summary.ends.get(name, 0)):
            raise InvalidArgument(
                f"invalid after={after}: the output {name} of {self._state.key.shown} ends at number {end} so far"
            )
        return after

    async def wait(self, name: str, after: int, seconds: float, deadlines: Deadlines) -> None:
        """Wait at most ``seconds`` for an item that follows the number ``after``. May return without one."""
        if self._durable_ends.get(name, 0) <= after:
            if name not in self._recent_batches:
                self._recent_batches[name] = deque(maxlen=RECENT_BATCHES)
            reader = asyncio.Future[None]()
            self._readers[reader] = None
            deadlines.add(time.monotonic() + seconds, _release, reader)
            try:
                await reader
            finally:
                del self._readers[reader]
                deadlines.remove(reader)

    async def read(self, name: str, after: int, started: float, has_ended: bool) -> OutputPage:
        """Return the next page of durable items that follow the number ``after``."""
        page = OutputPage(started, after, list(_items_after(after, self._recent_batches.get(name, ()))))
        if not page.items and self._summary.dropped.get(name, 0) <= after < self._durable_ends.get(name, 0):
            rows = self._rows.items(f"{name}/", after=_row_name(name, after), limit=PAGE_BATCHES)
            page.items = list(_items_after(after, [batch async for _, batch in rows]))
        if not page.items:
            page.after = max(after, self._summary.dropped.get(name, 0))
        page.is_last = has_ended and page.after + len(page.items) == self._summary.ends.get(name, 0)
        return page

    async def read_last(self, name: str, count: int) -> OutputPage:
        """Return the last ``count`` durable items, or fewer if they do not fit into a page."""
        after = max(self._durable_ends.get(name, 0) - count, self._summary.dropped.get(name, 0))
        page = await self.read(name, after, 0.0, False)
        if sum(map(len, page.items)) >= PAGE_BYTES and count > 1:
            return await self.read_last(name, count // 2)
        return page

    async def _scan(self, name: str, after: int) -> AsyncIterator[_Batch]:
        async for _, batch in self._rows.items(f"{name}/", after=_row_name(name, after)):
            yield batch


def _row_name(output: str, number: int) -> str:
    return f"{output}/{number:012}"


def _items_after(after: int, batches: Iterable[_Batch]) -> Iterator[Item]:
    """Yield the consecutive items that follow the number ``after``, up to the size of a page."""
    size = 0
    for batch in batches:
        if after + 1 in batch.numbers and size < PAGE_BYTES:
            yield from batch.items[after + 1 - batch.first :]
            after, size = batch.numbers[-1], size + sum(map(len, batch.items))


def _release(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)
