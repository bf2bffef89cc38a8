"""`quorate app find`, and what the other commands and the console do with indexes."""

import contextlib
import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

import quorate
from app.admin.conftest import on_every_store
from app.admin.test_transfer import rows_of
from app.support.apps import index_app
from app.support.apps.index_app import Record, by_customer, eventually, keys_of, program
from app.support.fault_rig import new_node
from cli.running import PATIENCE, until
from quorate.app.admin.archive import Checksum
from quorate.app.placement.table import IMPORTED
from quorate.app.state.store import Row
from quorate.app.sync import SyncRunning

INDEXES = {
    "by_customer": by_customer,
    "by_day": lambda order: datetime(2026, 1, 1 + order.cents, tzinfo=UTC),
    "tenths": lambda order: order.cents / 10,
}


@contextlib.contextmanager
def serve(url, store, count=0, slots=4, **indexes):
    """Run a worker, and store orders: ``k3`` has 3 cents."""
    app, order = program(slots, **indexes)
    with SyncRunning(lambda: app.run(url, store=store)) as running:
        for number in range(count):
            running.call(order.at(f"k{number}", timeout=PATIENCE).put(Record("7" if number % 2 else "O'B %", number)))
        yield running, order


def wait_for_builds(shell, *states):
    def have_states():
        return [row["state"] for row in shell.json("find orders Order")["indexes"]] == list(states)

    until(have_states)


def found(shell, command, *arguments):
    return [row["key"] for row in shell.json(f"find orders Order {command}", *arguments)["matches"]]


@on_every_store
def test_find_reads_conditions_as_the_types_of_the_index(url, store, shell):
    with serve(url, store, 6, **INDEXES):
        wait_for_builds(shell, "complete", "complete", "complete")
        assert found(shell, "by_customer 7 --since 2") == ["k3", "k5"]
        assert found(shell, "by_customer --reverse", "O'B %") == ["k4", "k2", "k0"]
        assert found(shell, "by_day --since 2026-01-02T00:00:00Z --before 2026-01-04T01:00:00+01:00") == ["k1", "k2"]
        assert found(shell, "tenths 0.3") == ["k3"]
        assert shell.json("find orders Order by_customer 7 --count") == {"count": 3}
        pages = shell.pages("find orders Order tenths --reverse --limit 3", "matches")
        assert [[row["value"]["cents"] for row in page] for page in pages] == [[5, 4, 3], [2, 1, 0]]
        assert '"customer": "7"' in shell.run("find orders Order by_customer 7 1").stdout
        assert shell.run("find orders Order by_customer nobody").stdout == "no matches\n"
        assert found(shell, "by_customer nobody x") == [], "the rows of another first part may have other types"
        for command, text in {
            "by_name": "its workers declare by_customer, by_day, tenths",
            "by_customer 7 many": "the index has a number there",
            "by_customer 7 nan": "the index has a number there",
            "by_day 2026-01-01": "with a time zone, as 2026-03-01T00:00:00Z",
            "by_day --since 2026-01-01": "with a time zone, as 2026-03-01T00:00:00Z",
            "by_customer 7 1 2": "but its function returns (text, a number)",
            "tenths --after damaged": "invalid cursor",
            "tenths \udcff": "UTF-8",
            "--count": "add the name of an index",
        }.items():
            result = shell.run(f"find orders Order {command}", code=None)
            assert result.exit_code
            assert text in result.stderr
    assert "no worker hosts Order" in shell.run("find orders Order tenths", code=None).stderr


@on_every_store
def test_operators_repair_misfits_and_their_changes_update_indexes(url, store, shell):
    with serve(url, store, 3):
        shell.run("state set orders Order odd", '"text"')
    with serve(url, store, by_customer=by_customer):
        until(lambda: shell.json("find orders Order")["indexes"][0]["misfits"])
        [index] = shell.json("find orders Order")["indexes"]
        assert (index["state"], index["visited_keys"], index["misfits"][0]["key"]) == ("building", 4, "odd")
        assert "cannot index Order 'odd'" in shell.run("find orders Order by_customer", code=1).stderr
        assert "cannot index" in shell.run("state set orders Order k0 5", code=None).stderr
        shell.run("state set orders Order odd", '{"customer": "7", "cents": 0}')
        wait_for_builds(shell, "complete")
        assert found(shell, "by_customer 7") == ["odd", "k1"]
        shell.run("state delete orders Order odd")
        shell.run("erase orders Order k1 --yes")
        assert shell.json("find orders Order by_customer --count") == {"count": 2}


@on_every_store
def test_import_and_migrate_never_leave_an_index_incomplete(url, store, shell, tmp_path):
    def check(store, slots, expected):
        with serve(url, store, 0, slots, by_customer=by_customer) as (running, order):
            assert running.call(eventually(lambda: keys_of(order.by_customer.find("7")))) == expected

    before, after = tmp_path / "before", tmp_path / "after"
    with serve(url, store, 2):
        pass
    shell.run("export orders", str(before), "--store", store)
    with serve(url, store, 4, by_customer=by_customer):
        wait_for_builds(shell, "complete")
    shell.run("export orders", str(after), "--store", store)
    shell.run("import orders --replace", str(before), "--store", store)
    check(store, 4, ["k1"])
    shell.run("remove orders --yes", "--store", store)
    shell.run("import orders", str(after), "--store", store)
    check(store, 4, ["k1", "k3"])
    shell.run("migrate orders --slots Order=7 --to-store cluster", "--store", store)
    check("cluster", 7, ["k1", "k3"])
    shell.run("remove orders Order --yes")
    with SyncRunning(lambda: index_app.q.App("orders").run(url)):
        assert [key for key in map(str, rows_of(url)) if "Order" in key] == []


def test_imported_rows_of_an_index_that_nobody_declares_are_removed(url, shell, tmp_path):
    with serve(url, "cluster", 4, **INDEXES):
        wait_for_builds(shell, "complete", "complete", "complete")
    shell.run("export orders", str(tmp_path / "file"))
    shell.run("remove orders --yes")
    shell.run("import orders", str(tmp_path / "file"))
    with quorate.connect(url) as client:
        assert client.count(prefix=".quorate/app/orders/search/") == 12
        with serve(url, "cluster"):
            until(lambda: not client.count(prefix=".quorate/app/orders/search/"))


@on_every_store
def test_console_searches_and_shows_builds(url, store, shell):
    from console.test_pages import target, visit, words

    with serve(url, store, 44):
        pass
    with serve(url, store, by_customer=by_customer, inverse=lambda order: 1 / order.cents), visit(url) as http:
        wait_for_builds(shell, "complete", "building")

        def search(**options):
            return http.get("/component", params={"app": "orders", "index": "by_customer"} | options)

        first = search(parts='"O\'B %"', since="2", reverse="on")
        assert "building 44 keys visited" in words(first)
        assert "k0 ZeroDivisionError" in words(first)
        assert '"cents": 42' in words(first)
        assert '"cents": 2,' not in words(first)
        matches = first.text[first.text.index('id="indexes"') :]
        assert '"cents": 2,' in words(http.get(target(type("Part", (), {"text": matches}), "Next page")))
        assert "close the double quote" in words(search(parts='"a'))
        assert "the index has a number there" in words(search(parts="7 <b>"))
        assert "is not complete" in words(search(index="inverse"))


@pytest.mark.slow
def test_benchmark_measures_every_row(database):
    script = Path(__file__).parents[3] / "bench/__main__.py"
    command = [sys.executable, script, "indexes", "--keys=2000", "--rounds=1", "--json"]
    results = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert all(figure > 0 for store in ("cluster", "postgres") for figure in results[store].values())


def test_app_is_listed_although_its_first_row_is_not_text(url, shell):
    with serve(url, "cluster"), quorate.connect(url) as client:
        client.put(b".quorate/app/orders/entries/Order/item/k/\xff", b"")
        assert "orders" in shell.run("status", code=None).stdout


def test_export_by_the_old_command_can_be_imported(url, shell, tmp_path):
    """That command copies the marker of format 3 into the kinds, and knows no index rows."""
    with serve(url, "cluster", 4, by_customer=by_customer):
        wait_for_builds(shell, "complete")
    shell.run("export orders", str(tmp_path / "new"))
    header, *lines, _ = map(json.loads, (tmp_path / "new").read_bytes().splitlines())
    kinds = {
        name: one | {"kind": one["kind"] + ", for Quorate 0.3 and later"} for name, one in header["components"].items()
    }
    lines, checksum = [line for line in lines if line[2] != "index"], Checksum()
    checksum.add(msgspec.convert(lines, list[Row]))
    old = [{"format": "quorate-state", "version": 1, "app": "orders", "components": kinds}, *lines]
    (tmp_path / "old").write_text("".join(json.dumps(line) + "\n" for line in [*old, {"checksum": str(checksum)}]))
    shell.run("remove orders --yes")
    shell.run("import orders", str(tmp_path / "old"))
    with serve(url, "cluster", by_customer=by_customer) as (running, order):
        assert running.call(eventually(lambda: keys_of(order.by_customer.find("7")))) == ["k1", "k3"]


def test_move_to_another_cluster_does_not_hasten_expiry(url, shell, tmp_path):
    with serve(url, "cluster", 1):
        pass
    shell.run("export orders", str(tmp_path / "file"))
    shell.run("remove orders --yes")
    shell.run("import orders", str(tmp_path / "file"))
    row = ".quorate/app/orders/" + IMPORTED
    with new_node() as other, quorate.connect(url) as source, quorate.connect(other) as target:
        shell.run(f"migrate orders --to-url {other}")
        assert float(target.get(row).value) >= float(source.get(row).value)
