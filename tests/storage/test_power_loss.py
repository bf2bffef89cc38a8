"""A power loss at any moment may lose any of the sectors that were written but not synced.

The fault table records the writes of a real run. The test then creates files as a crash could leave them, and opens
them. They must contain all acknowledged entries, and only entries that were written.
"""

from __future__ import annotations

import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from storage_support import SMALL, Content, content

from polling import until
from quorate.errors import StorageError
from quorate.storage import DataDirectory, Faults, Log, Snapshots, Storage

SECTOR = 512
Event = tuple[str, str, str, int, bytes]


@dataclass
class Inode:
    durable: bytearray = field(default_factory=bytearray)
    pending: list[tuple[int, bytes]] = field(default_factory=list)

    def written_content(self) -> bytearray:
        state = bytearray(self.durable)
        for offset, data in self.pending:
            grow(state, offset + len(data))
            state[offset : offset + len(data)] = data
        return state

    def content_after_crash(self, chance: random.Random) -> bytes:
        """Return the content with a random part of the pending writes in each sector."""
        state = bytearray(self.durable)
        for offset, data in self.pending:
            at = offset
            while at < offset + len(data):
                end = min(offset + len(data), at - at % SECTOR + SECTOR)
                if chance.random() < 0.5:
                    grow(state, end)
                    state[at:end] = data[at - offset : end - offset]
                at = end
        return bytes(state)


def grow(content: bytearray, size: int) -> None:
    if len(content) < size:
        content.extend(bytes(size - len(content)))


class Disk:
    """The durable and the current names and contents of files, updated by the events of a run."""

    def __init__(self) -> None:
        self.durable: dict[str, Inode] = {}
        self.names: dict[str, Inode] = {}
        self.changes: list[tuple[str, str, Inode | None]] = []  # not yet durable: (old name, new name, inode)

    def play(self, event: Event) -> None:
        operation, path, other, offset, data = event
        if operation == "open":
            if path not in self.names:
                self.names[path] = Inode()
                self.changes.append(("", path, self.names[path]))
            elif path.endswith(".new") and path.rpartition("/")[2] == "IDENTITY.new":
                self.names[path] = Inode()
        elif operation == "write":
            self.names[path].pending.append((offset, data))
        elif operation == "truncate":
            inode = self.names[path]
            grow(inode.durable, offset)
            del inode.durable[offset:]
            inode.pending = [(at, part[: max(0, offset - at)]) for at, part in inode.pending]
        elif operation in ("sync", "fsync"):
            inode = self.names[path]
            inode.durable, inode.pending = inode.written_content(), []
        elif operation == "rename":
            self.names[other] = self.names.pop(path)
            self.changes.append((path, other, self.names[other]))
        elif operation == "unlink":
            del self.names[path]
            self.changes.append((path, "", None))
        elif operation == "sync_directory":
            kept = []
            for change in self.changes:
                if (change[1] or change[0]).rpartition("/")[0] == path.rstrip("/"):
                    apply(self.durable, change)
                else:
                    kept.append(change)
            self.changes = kept

    def crash(self, chance: random.Random, source: str, target: Path) -> None:
        """Create files as a crash may leave them. Changes of names keep their order, and the last ones may be lost."""
        names = dict(self.durable)
        for change in self.changes[: chance.randint(0, len(self.changes))]:
            apply(names, change)
        for name, inode in names.items():
            path = target / Path(name).relative_to(source)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(inode.content_after_crash(chance))
        for folder in ("log", "snapshots"):
            (target / folder).mkdir(parents=True, exist_ok=True)


def apply(names: dict[str, Inode], change: tuple[str, str, Inode | None]) -> None:
    name, new_name, inode = change
    names.pop(name, None)
    if new_name and inode is not None:
        names[new_name] = inode


class Run:
    """A workload that records its events and, for each moment, the content that is durable."""

    def __init__(self, path: Path, seed: int) -> None:
        self.chance = random.Random(seed)
        self.faults = Faults()
        self.faults.record()
        self.path = path
        self.durable_states: list[tuple[int, Content]] = []
        self.attempts: list[Content] = []
        with DataDirectory(path, node=1, faults=self.faults) as directory:
            self.snapshots = Snapshots(directory, faults=self.faults)
            for _ in range(3):
                with Log(directory, segment_bytes=SMALL, faults=self.faults) as log:
                    self.record_durable(log)
                    for _ in range(12):
                        self.step(log)
        self.events: list[Event] = self.faults.events()

    def record_durable(self, log: Log) -> None:
        log.wait()
        recovered = content(log.read())
        # All events up to here belong to this durable state.
        self.durable_states.append((len(self.faults.events()), recovered))

    def step(self, log: Log) -> None:
        term, last = log.last
        choice = self.chance.random()
        term = max(term, 1) + (choice < 0.1)
        base = log.read().base[1]
        if choice < 0.75:
            for _ in range(self.chance.randint(1, 3)):
                sizes = [self.chance.choice([0, 3, 64, 400, 760]) for _ in range(self.chance.randint(1, 4))]
                log.append([(term, self.chance.choice([bytes(n), self.chance.randbytes(n)])) for n in sizes])
        elif choice < 0.85 and last > base + 2:
            log.append([(term + 1, b"replaces")], first_index=last - 1)
        elif last > base:
            index = self.chance.randint(base + 1, last)
            at = log.read().term_of(index)
            writer = self.snapshots.create(term=at, index=index, configuration=b"c", configuration_index=1)
            writer.write(self.chance.randbytes(3000))
            writer.finish()
            log.append(base=(at, index))
        self.record_durable(log)


def entries_of(content: Content) -> dict[int, tuple[int, int, int, bytes]]:
    return {entry[0]: entry for entry in content[3]}


@pytest.mark.parametrize("seed", range(2))
def test_acknowledged_entries_survive_a_power_loss(tmp_path: Path, seed: int) -> None:
    survive_crashes(tmp_path, seed, crashes=60)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 120))
def test_acknowledged_entries_survive_many_power_losses(tmp_path: Path, seed: int) -> None:
    survive_crashes(tmp_path, seed, crashes=300)


def survive_crashes(tmp_path: Path, seed: int, *, crashes: int) -> None:
    run = Run(tmp_path / "run", seed)
    chance = random.Random(seed)
    for crash in range(crashes):
        at = chance.randint(0, len(run.events))
        disk = Disk()
        for event in run.events[:at]:
            disk.play(event)
        target = tmp_path / f"crash-{crash}"
        disk.crash(chance, str(run.path), target)
        kept = [content_ for when, content_ in run.durable_states if when <= at]
        where = f"seed {seed}, crash {crash} at event {at} of {len(run.events)}"
        with Storage(target, node=1, segment_bytes=SMALL) as storage:
            assert storage.log.recovered is not None
            recovered = content(storage.log.recovered)
            if kept:
                promised = kept[-1]
                # Parts of the next state may be there too, such as a replaced suffix or a higher base.
                later = [content_ for when, content_ in run.durable_states if when > at][:1]
                known = {(*e,) for state in (*kept, *later) for e in state[3]}
                assert recovered[0] >= promised[0], where
                assert recovered[1] >= promised[1], where
                assert set(recovered[3]) <= known, where
                # Old entries may be missing from the first index on that the next step replaces.
                lost = [
                    index
                    for state in later
                    for index, entry in entries_of(promised).items()
                    if index > state[1][1] and entries_of(state).get(index) != entry
                ]
                for index, entry in entries_of(promised).items():
                    if recovered[1][1] < index < min(lost, default=1 << 64):
                        assert entries_of(recovered).get(index) == entry, where
            if recovered[1][1]:
                assert storage.restart.snapshot is not None, where
            # The log works again and survives a restart.
            storage.log.wait(storage.log.append([(recovered[2][0] + 9, b"after the crash")]))
        with Storage(target, node=1) as storage:
            assert storage.restart.last == (recovered[2][0] + 9, recovered[2][1] + 1), where
        shutil.rmtree(target)


@pytest.mark.parametrize("seed", range(2))
def test_entries_read_after_a_kill_survive_a_power_loss(tmp_path: Path, seed: int) -> None:
    killed_then_crashed(tmp_path, seed, kills=25)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 110))
def test_entries_read_after_a_kill_survive_many_power_losses(tmp_path: Path, seed: int) -> None:
    killed_then_crashed(tmp_path, seed, kills=150)


def killed_then_crashed(tmp_path: Path, seed: int, *, kills: int) -> None:
    """A killed process may leave writes that only the kernel has. The next process reads them and continues after them,
    so it must make them durable before it acknowledges anything."""
    run = Run(tmp_path / "run", seed)
    chance = random.Random(seed)
    identity = max(n for n, event in enumerate(run.events) if event[1].endswith("IDENTITY.new"))
    # Only kills just after a write or rename leave something that a power loss can lose.
    moments = [n + 1 for n, event in enumerate(run.events) if event[0] in ("write", "rename") and n >= identity]
    for kill in range(kills):
        disk = Disk()
        at = chance.choice(moments)
        for event in run.events[:at]:
            disk.play(event)
        shutil.rmtree(run.path)
        for folder in ("log", "snapshots"):
            (run.path / folder).mkdir(parents=True)
        for name, inode in disk.names.items():
            Path(name).write_bytes(inode.written_content())
        faults = Faults()
        faults.record()
        with Storage(run.path, node=1, segment_bytes=SMALL, faults=faults) as storage:
            opened = len(faults.events())
            read, snapshot = storage.restart, storage.restart.snapshot
            entries = storage.entries()
            events: list[Event] = faults.events()
        until = chance.randint(0, len(events))
        for event in events[:until]:
            disk.play(event)
        target = tmp_path / f"kill-{kill}"
        disk.crash(chance, str(run.path), target)
        where = f"seed {seed}, kill {kill} at event {at}, power loss {until} of {len(events)} events later"
        try:
            with Storage(target, node=1, segment_bytes=SMALL) as storage:
                if until >= opened:
                    assert storage.restart.last == read.last, where
                    assert storage.restart.hard_state == read.hard_state, where
                    assert storage.entries() == entries, where
                    assert snapshot is None or storage.restart.snapshot is not None, where
        except StorageError as error:
            raise AssertionError(f"{where}: {error}") from error
        shutil.rmtree(target)


@pytest.mark.parametrize("entries", [1, 4])
def test_batch_of_a_failed_sync_is_written_again_after_a_restart(tmp_path: Path, entries: int) -> None:
    """After a failed fdatasync the kernel considers the pages clean: no later sync writes them, although reads work."""
    path = tmp_path / "run"
    faults = Faults()
    with Storage(path, node=1, segment_bytes=SMALL, faults=faults) as storage:
        storage.log.wait(storage.log.append([(1, b"durable" * 50)]))
        until(lambda: (path / "log" / "reserve").exists())
        disk = Disk()
        for file in path.rglob("*"):
            if file.is_file():
                disk.names[str(file)] = disk.durable[str(file)] = Inode(bytearray(file.read_bytes()))
        faults.fail("sync", error=5)
        with pytest.raises(StorageError):
            storage.log.wait(storage.log.append([(1, b"%d" % number * 700) for number in range(entries)]))
    again = Faults()
    again.record()
    with Storage(path, node=1, faults=again) as storage:
        seen = storage.entries()
        events: list[Event] = again.events()
    assert len(seen) > 1
    for event in events:
        disk.play(event)
    disk.crash(random.Random(1), str(path), tmp_path / "crashed")
    with Storage(tmp_path / "crashed", node=1) as storage:
        assert storage.entries() == seen


def test_simulated_power_loss_loses_unsynced_writes(tmp_path: Path) -> None:
    """Without fdatasync entries must be lost, or the simulation would prove nothing."""
    faults = Faults()
    faults.record()
    with DataDirectory(tmp_path / "run", node=1, faults=faults) as directory:
        log = Log(directory, segment_bytes=SMALL, faults=faults, sync=False)
        for i in range(6):
            log.wait(log.append([(1, bytes([i + 1]) * 600)]))
        until(lambda: (tmp_path / "run" / "log" / "reserve").exists())
        events = faults.events()
        log.close()
    chance = random.Random(1)
    lost = 0
    for crash in range(20):
        disk = Disk()
        for event in events:
            disk.play(event)
        target = tmp_path / f"crash-{crash}"
        disk.crash(chance, str(tmp_path / "run"), target)
        try:
            with Storage(target, node=1) as storage:
                lost += storage.restart.last[1] < 6
        except Exception:
            lost += 1
    assert lost > 10
