"""Check, backup, restore and recovery of a data directory, as functions and as commands."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from storage_support import SMALL

import quorate
from quorate import ConfigError, InvalidArgument, StorageError
from quorate._process.system import exchange_names
from quorate.cli import main
from quorate.raft.types import Configuration
from quorate.storage import DataDirectory, Storage
from quorate.storage._storage import open_reader
from quorate.storage.offline import check_directory, recover, restore_snapshot, save_snapshot
from quorate.store import Store, commands
from quorate.store.revisions import revision_clock


def fold(content: Iterator[bytes], entries: Iterable[tuple[int, int, int, bytes]], index: int) -> Iterator[bytes]:
    """Return the content and the entries as readable text, instead of applying them to a store."""
    yield b"".join(content)
    for at, term, kind, data in entries:
        yield b"|%d %d %d %s" % (at, term, kind, data)
    yield b"@%d" % index


def directory_with_data(path: Path) -> Path:
    with Storage(path, node=3, name="c", segment_bytes=SMALL) as storage:
        log = storage.log
        log.wait(log.append([(1, b"%d" % i) for i in range(10)], hard_state=(1, 3, 8)))
        writer = storage.snapshots.create(
            term=1, index=8, configuration=b"old", configuration_index=1, content_format=4
        )
        writer.write(b"content up to 8")
        writer.finish()
        log.wait(log.append(base=(1, 6)))
    return path


def run(*arguments: object) -> Result:
    return CliRunner().invoke(main, [str(argument) for argument in arguments])


def test_check_of_an_undamaged_directory(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    steps: list[tuple[int, int]] = []
    report = check_directory(path, progress=lambda done, whole: steps.append((done, whole)))
    assert report.whole
    assert (report.hard_state, report.base, report.last, report.entries) == ((1, 3, 8), (1, 6), (1, 10), 4)
    assert steps == [(1, 2), (2, 2)]
    shown = run("check", path)
    assert shown.exit_code == 0
    assert "whole" in shown.output
    assert "7 to 10" in shown.output
    document = json.loads(run("check", path, "--json").output)
    assert document["whole"] is True
    assert document["last"] == {"term": 1, "index": 10}
    assert document["identity"]["node"] == 3
    assert document["snapshots"][0]["index"] == 8


def test_incomplete_last_write_is_reported_and_not_removed(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    segment = path / "log" / "0000000000000001.log"
    whole = segment.read_bytes()
    end = len(whole.rstrip(b"\0")) & ~7
    torn = whole[: end - 32] + bytes(len(whole) - end + 32)
    segment.write_bytes(torn)
    report = check_directory(path)
    assert report.whole
    assert "incomplete last write" in report.notices[0]
    assert segment.read_bytes() == torn
    assert "note:" in run("check", path).output


@pytest.mark.parametrize("damage", ["log", "snapshot", "identity", "missing snapshot"])
def test_damage_is_reported_with_its_file(tmp_path: Path, damage: str) -> None:
    path = directory_with_data(tmp_path / "d")
    file = {
        "log": path / "log" / "0000000000000001.log",
        "identity": path / "IDENTITY",
    }.get(damage, next((path / "snapshots").iterdir()))
    if damage == "missing snapshot":
        file.unlink()
    else:
        damaged = bytearray(file.read_bytes())
        damaged[600 if damage == "log" else 60] ^= 4
        file.write_bytes(damaged)
    report = check_directory(path)
    assert not report.whole
    assert report.problems[0]["reason"]
    shown = run("check", path)
    assert shown.exit_code == 1
    assert "damaged:" in shown.output
    assert json.loads(run("check", path, "--json").output)["whole"] is False
    with pytest.raises(StorageError):
        Storage(path)


def test_directory_in_use_is_not_checked(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    with DataDirectory(path):
        with pytest.raises(ConfigError):
            check_directory(path)
        assert run("check", path).exit_code == 2
    assert run("check", tmp_path).exit_code == 2


def test_check_and_save_change_no_file(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "c")
    (path / "LOCK").write_text("process 1 on another host\n", encoding="utf-8")

    def files() -> dict[Path, tuple[bytes, int]]:
        return {file: (file.read_bytes(), file.stat().st_mtime_ns) for file in path.rglob("*") if file.is_file()}

    before = files()
    assert check_directory(path).whole
    save_snapshot(path, tmp_path / "backup", fold=fold)
    assert files() == before


def test_snapshot_is_saved_and_restored(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    meta, last = save_snapshot(path, tmp_path / "backup")
    assert (meta.index, last) == (8, 10)
    with pytest.raises(InvalidArgument, match="exists"):
        save_snapshot(path, tmp_path / "backup")
    restored = [
        restore_snapshot(
            tmp_path / "backup", tmp_path / f"new{node}", node=node, name=f"n{node}", configuration=b"new", fold=fold,
            cluster=b"a new cluster id", segment_bytes=SMALL,
        )
        for node in (1, 2)
    ]  # fmt: skip
    assert restored[0].identity.incarnation != restored[1].identity.incarnation
    for node in (1, 2):
        with Storage(tmp_path / f"new{node}", node=node, cluster=b"a new cluster id") as storage:
            snapshot = storage.restart.snapshot
            assert snapshot is not None
            assert (snapshot.index, snapshot.term, snapshot.configuration) == (9, 2, b"new")
            assert snapshot.content_format == 4
            assert storage.restart.hard_state == (2, 0, 9)
            assert b"".join(storage.content()) == b"content up to 8@9"
            assert storage.restart.last == (2, 9)
            storage.log.wait(storage.log.append([(2, b"goes on")]))
    with pytest.raises(InvalidArgument, match="not empty"):
        restore_snapshot(tmp_path / "backup", tmp_path / "new1", node=1, configuration=b"", fold=fold)
    (tmp_path / "backup").write_bytes((tmp_path / "backup").read_bytes()[:-1])
    with pytest.raises(StorageError):
        restore_snapshot(tmp_path / "backup", tmp_path / "new3", node=1, configuration=b"", fold=fold)


def test_failed_restore_leaves_nothing_and_can_be_repeated(tmp_path: Path) -> None:
    save_snapshot(directory_with_data(tmp_path / "d"), tmp_path / "backup")

    def broken(content: Iterator[bytes], entries: Iterable[tuple[int, int, int, bytes]], index: int) -> Iterator[bytes]:
        yield next(content)
        raise StorageError("the content is of a newer version")

    with pytest.raises(StorageError, match="newer version"):
        restore_snapshot(tmp_path / "backup", tmp_path / "new", node=1, configuration=b"", fold=broken)
    assert list((tmp_path / "new").iterdir()) == []
    restore_snapshot(tmp_path / "backup", tmp_path / "new", node=1, configuration=b"", fold=fold, segment_bytes=SMALL)
    assert check_directory(tmp_path / "new").whole


def test_saved_snapshot_contains_all_entries(tmp_path: Path) -> None:
    path = tmp_path / "d"
    with Storage(path, node=3, segment_bytes=SMALL) as storage:
        log = storage.log
        log.wait(log.append([(1, b"a"), (1, b"new members", 2), (2, b"c"), (2, b"d")], hard_state=(2, 3, 3)))
    with pytest.raises(StorageError, match="no such snapshot"):
        save_snapshot(path, tmp_path / "none")
    before = sorted(snapshot.name for snapshot in (path / "snapshots").iterdir())
    meta, last = save_snapshot(path, tmp_path / "log alone", fold=fold)
    assert (meta.term, meta.index, meta.configuration, meta.configuration_index, last) == (2, 4, b"new members", 2, 4)
    with open_reader(str(tmp_path / "log alone")) as reader:
        assert reader.read(0, 1000) == b"|1 1 0 a|2 1 2 new members|3 2 0 c|4 2 0 d@4"
    assert sorted(snapshot.name for snapshot in (path / "snapshots").iterdir()) == before
    with Storage(path) as storage:
        writer = storage.snapshots.create(
            term=1, index=2, configuration=b"new members", configuration_index=2, content_format=7
        )
        writer.write(b"up to 2")
        writer.finish()
        storage.log.wait(storage.log.append(base=(1, 2)))
    meta, last = save_snapshot(path, tmp_path / "both", fold=fold)
    assert (meta.index, meta.configuration, meta.content_format, last) == (4, b"new members", 7, 4)
    with open_reader(str(tmp_path / "both")) as reader:
        assert reader.read(0, 1000) == b"up to 2|3 2 0 c|4 2 0 d@4"


def test_saved_snapshot_omits_a_log_that_the_snapshot_has_replaced(tmp_path: Path) -> None:
    """As after a crash between the receipt of the leader's snapshot and the reset of the log."""
    with Storage(tmp_path / "d", node=3, segment_bytes=SMALL) as storage:
        storage.log.wait(storage.log.append([(1, b"stale")] * 4, hard_state=(2, 0, 1)))
        writer = storage.snapshots.create(term=2, index=3, configuration=b"", configuration_index=0, content_format=7)
        writer.write(b"up to 3")
        writer.finish()
    save_snapshot(tmp_path / "d", tmp_path / "backup", fold=fold)
    with open_reader(str(tmp_path / "backup")) as reader:
        assert reader.read(0, 1000) == b"up to 3"


def test_missing_folder_is_reported_as_damage(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    for snapshot in (path / "snapshots").iterdir():
        snapshot.unlink()
    (path / "snapshots").rmdir()
    shown = run("check", path)
    assert shown.exit_code == 1
    assert "the folder of snapshots is missing" in shown.output.replace("\n", " ")


def test_recover_keeps_all_entries_under_a_new_identity(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    with DataDirectory(path) as directory:
        old = directory.identity
    recovery = recover(path, configuration=lambda identity: b"only %d" % identity.node, fold=fold)
    assert (recovery.old_index, recovery.old_commit, recovery.index) == (10, 8, 11)
    with Storage(path) as storage:
        assert storage.identity.cluster != old.cluster
        assert storage.identity.incarnation != old.incarnation
        assert (storage.identity.node, storage.identity.name) == (3, "c")
        assert b"".join(storage.content()) == b"content up to 8|9 1 0 8|10 1 0 9@11"
        assert storage.restart.snapshot is not None
        assert storage.restart.snapshot.configuration == b"only 3"
    with Storage(str(recovery.kept)) as storage:  # the old directory is unchanged
        assert storage.identity == old
        assert storage.restart.last == (1, 10)


def test_recover_closes_the_storage_before_it_renames_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = directory_with_data(tmp_path / "d")
    opened: list[Storage] = []
    closed: list[bool] = []
    begin, rename = Storage.__init__, os.rename

    def note(self: Storage, *given: object, **options: object) -> None:
        begin(self, *given, **options)  # type: ignore[arg-type]
        opened.append(self)

    def moved(source: Path, target: Path) -> None:
        closed.append(repr(opened[0].log) == "Log(closed)" and opened[0].directory is not None)
        rename(source, target)

    monkeypatch.setattr(Storage, "__init__", note)
    monkeypatch.setattr("quorate.storage.offline.os.rename", moved)
    recover(path, configuration=lambda identity: b"", fold=fold)
    assert closed
    assert all(closed)


@pytest.mark.parametrize("exchanged", [True, False])
def test_interrupted_recovery_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exchanged: bool) -> None:
    path = directory_with_data(tmp_path / "d")
    rename = os.rename

    def crash(source: Path, target: Path) -> None:
        if exchanged or str(source).endswith(".recovering"):
            raise KeyboardInterrupt
        rename(source, target)

    if not exchanged:
        monkeypatch.setattr("quorate.storage.offline.exchange_names", lambda one, other: False)
    elif not _exchange_works(tmp_path):
        pytest.skip("this system cannot exchange two names in one step")
    monkeypatch.setattr("quorate.storage.offline.os.rename", crash)
    with pytest.raises(KeyboardInterrupt):
        recover(path, configuration=lambda identity: b"", fold=fold)
    monkeypatch.setattr("quorate.storage.offline.os.rename", rename)
    if exchanged:
        with Storage(path) as storage:  # the new directory has taken the name
            assert storage.restart.last == (2, 11)
        with Storage(tmp_path / "d.recovering") as storage:
            assert storage.restart.last == (1, 10)
        return
    assert not path.exists()
    recovery = recover(path, configuration=lambda identity: b"", fold=fold)
    assert (recovery.old_index, recovery.old_commit, recovery.index) == (10, 8, 11)
    with Storage(path) as storage:
        assert storage.identity == recovery.identity
    with Storage(str(recovery.kept)) as storage:
        assert storage.restart.last == (1, 10)


def _exchange_works(path: Path) -> bool:
    (path / "one").mkdir()
    (path / "other").mkdir()
    return exchange_names(path / "one", path / "other")


@pytest.mark.parametrize("crash_at", range(6))
def test_mount_point_is_recovered_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crash_at: int) -> None:
    """A mount point cannot be renamed. A crash may come before each of the five renames inside it."""
    volume = directory_with_data(tmp_path / "volume")
    (volume / "lost+found").mkdir()
    monkeypatch.setattr("quorate.storage.offline.os.path.ismount", lambda path: Path(path) == volume)
    rename, left = os.rename, crash_at

    def crash(source: Path, target: Path) -> None:
        nonlocal left
        if ".recovering" in f"{source}" or "before-" in f"{target}":
            if not left:
                raise KeyboardInterrupt
            left -= 1
        rename(source, target)

    monkeypatch.setattr("quorate.storage.offline.os.rename", crash)
    try:
        recover(volume, configuration=lambda identity: b"", fold=fold)
    except KeyboardInterrupt:
        monkeypatch.setattr("quorate.storage.offline.os.rename", rename)
        assert recover(volume, configuration=lambda identity: b"", fold=fold).old_index == 10
    else:
        assert crash_at == 5
    assert {path.name for path in tmp_path.iterdir()} == {"volume"}
    kept = next(volume.glob("before-*"))
    assert {path.name for path in volume.iterdir()} >= {"IDENTITY", "LOCK", "log", "snapshots", "lost+found"}
    assert not (volume / ".recovering").exists()
    assert check_directory(volume).whole
    with Storage(volume) as storage:
        assert storage.restart.last[1] >= 11
    with Storage(kept) as storage:
        assert storage.restart.last == (1, 10)


def test_link_still_names_the_directory_after_a_recovery(tmp_path: Path) -> None:
    """With DynamicUser, systemd makes the StateDirectory a symbolic link."""
    path = directory_with_data(tmp_path / "d")
    (tmp_path / "link").symlink_to(path)
    recovery = recover(tmp_path / "link", configuration=lambda identity: b"", fold=fold)
    assert (tmp_path / "link").is_symlink()
    with Storage(tmp_path / "link") as storage:
        assert storage.identity == recovery.identity


def test_recovered_directory_keeps_its_owner_and_mode(tmp_path: Path) -> None:
    """After `sudo quorate recover`, the guide takes the owner of the new files from the directory."""
    path = directory_with_data(tmp_path / "d")
    owner = (1234, 4321) if os.getuid() == 0 else (os.getuid(), os.getgid())
    os.chown(path, *owner)
    path.chmod(0o750)
    recover(path, configuration=lambda identity: b"", fold=fold)
    assert (path.stat().st_uid, path.stat().st_gid, path.stat().st_mode & 0o777) == (*owner, 0o750)


def test_path_may_contain_any_bytes(tmp_path: Path) -> None:
    path = Path(os.fsdecode(os.fsencode(tmp_path) + b"/caf\xe9"))
    save_snapshot(directory_with_data(path), tmp_path / "backup")
    assert run("check", path).exit_code == 0
    assert json.loads(run("check", path, "--json").output)["whole"] is True
    with quorate.Node("c", data_dir=path.with_name(f"{path.name}-2")) as node:
        node.wait_ready(60.0)


def test_file_that_is_not_regular_is_not_opened(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    os.mkfifo(path / "log" / "0000000000000099.log")
    result = run("check", path)
    assert result.exit_code == 1
    assert "not a regular file" in " ".join(result.output.split())
    os.mkfifo(tmp_path / "pipe")
    for file in (tmp_path / "pipe", "/dev/zero"):
        result = run("snapshot", "restore", file, tmp_path / "new", "--node", 1)
        assert result.exit_code == 2
        assert "not a regular file" in result.output


def test_snapshot_is_restored_into_a_volume(tmp_path: Path) -> None:
    save_snapshot(directory_with_data(tmp_path / "d"), tmp_path / "backup")
    (tmp_path / "volume" / "lost+found").mkdir(parents=True)
    restore_snapshot(tmp_path / "backup", tmp_path / "volume", node=1, configuration=b"", fold=fold)
    assert check_directory(tmp_path / "volume").whole
    assert (tmp_path / "volume" / "lost+found").is_dir()


def test_directory_without_identity_error_says_what_to_do(tmp_path: Path) -> None:
    path = directory_with_data(tmp_path / "d")
    (path / "IDENTITY").unlink()
    problem = check_directory(path).problems[0]
    assert problem["file"].endswith("IDENTITY")
    assert "restore IDENTITY" in problem["advice"]


def store_directory(path: Path) -> None:
    """Create the directory of a node of a cluster: a snapshot of a store, and later entries."""
    store = Store()
    entries = [(1, b"", 1), *[(1, commands.put(f"k{i}", f"v{i}"), 0) for i in range(1, 9)]]
    with Storage(path, node=1, name="a", segment_bytes=1 << 16) as storage:
        storage.log.wait(storage.log.append(entries, hard_state=(1, 1, 7)))
        store.skip(1, 1)
        for index in range(2, 6):
            store.apply(index, 1, entries[index - 1][1])
        writer = storage.snapshots.create(term=1, index=5, configuration=b"old", configuration_index=1)
        snapshot = store.snapshot()
        while part := snapshot.read():
            writer.write(part)
        writer.finish()
        storage.log.wait(storage.log.append(base=(1, 5)))


def read_store(path: Path) -> tuple[Store, Configuration]:
    from quorate.raft._raft import decode_configuration

    with Storage(path) as storage:
        assert storage.restart.snapshot is not None
        assert storage.entries() == []
        return Store.restore(storage.content()), decode_configuration(storage.restart.snapshot.configuration)


def test_recover_command(tmp_path: Path) -> None:
    path = tmp_path / "d"
    store_directory(path)
    assert run("recover", path).exit_code == 2
    assert CliRunner().invoke(main, ["recover", str(path), "--force-new-cluster"], input="n\n").exit_code == 1
    before = revision_clock()
    done = run("recover", path, "--force-new-cluster", "--yes")
    assert done.exit_code == 0, done.output
    assert "Writes that only other members had received are lost" in done.output
    assert "The last 2 entries were not known to be committed. They are kept" in done.output
    store, configuration = read_store(path)
    assert before <= store.revision <= revision_clock()
    assert [store.reader.get(f"k{i}").value for i in range(1, 9)] == [b"v%d" % i for i in range(1, 9)]
    with DataDirectory(path) as directory:
        identity = directory.identity
    assert configuration.incoming == (1,)
    assert dict(configuration.incarnations) == {1: identity.incarnation}
    assert run("check", path).exit_code == 0
    again = json.loads(run("recover", path, "--force-new-cluster", "--json").output)
    assert store.revision < again["index"] <= revision_clock()


def test_snapshot_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.storage._storage.SEGMENT_BYTES", 1 << 16)
    store_directory(tmp_path / "d")
    saved = run("snapshot", "save", tmp_path / "d", tmp_path / "backup")
    assert saved.exit_code == 0, saved.output
    assert "up to entry 9 " in saved.output
    first = run("snapshot", "restore", tmp_path / "backup", tmp_path / "n1", "--node", 1, "--members", "1,2", "--json")
    assert first.exit_code == 0, first.output
    cluster = json.loads(first.stdout)["cluster"]
    second = run("snapshot", "restore", tmp_path / "backup", tmp_path / "n2", "--node", 2, "--members", "1,2")
    assert second.exit_code == 0, second.output
    assert cluster in second.output
    one, two = read_store(tmp_path / "n1"), read_store(tmp_path / "n2")
    assert one[1] == two[1]
    assert one[1].incoming == (1, 2)
    assert one[0].applied_index == two[0].applied_index == 10
    assert one[0].reader.get("k4").value == b"v4"
    assert one[0].reader.get("k6").value == b"v6"
    assert one[0].reader.get("k8").value == b"v8"
    wrong = run("snapshot", "restore", tmp_path / "backup", tmp_path / "n3", "--node", 3, "--members", "1,2")
    assert wrong.exit_code == 2
    assert "must contain this node" in wrong.output
