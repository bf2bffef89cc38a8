"""`quorate app keys`, `state`, `reminders`, `messages` and `call`."""

import json
import math
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import click.testing
import msgspec
import pytest

import quorate
from app.admin.conftest import on_every_store
from app.support.apps import admin_app
from app.support.apps.admin_app import Account, Card
from cli.running import PATIENCE, until
from quorate.app import Retry
from quorate.app.delivery import outbox
from quorate.app.sync import SyncRunning
from quorate.app.transport import connection
from quorate.app.values.json import from_json, to_json

CALL = "call app.support.apps.admin_app:app"


@pytest.mark.parametrize(
    "value",
    [
        [None, 1.0, 2**64 - 1, -math.inf, math.nan, "Zoë", b"\xff"],
        {"$bytes": "only text"},
        {(1, (2, b"")): {3: datetime(2026, 1, 2, 3, 4, 5, 6, UTC)}},
        [msgspec.msgpack.Ext(5, b"x")],
        msgspec.Raw(b"\x81\x81\x01\x02\x03"),
    ],
)
def test_values_survive_json(value):
    data = msgspec.msgpack.encode(value)
    assert from_json(json.loads(json.dumps(to_json(data), allow_nan=False))) == data


@on_every_store
def test_listings_are_paged(worker, shell):
    names = ["a b", "a/b", "anna", "ben", "zoë\x1b"]
    for name in names:
        for note in "xyz":
            worker.call(Account.at(name).credit(1, note))
    pages = shell.pages("keys bank Account --limit 2", "keys")
    assert [[row["key"] for row in page] for page in pages] == [names[:2], names[2:4], names[4:]]
    assert list(map(len, shell.pages("keys bank Account --prefix a --limit 3", "keys"))) == [3]
    assert "zoë\\x1b" in shell.run("keys bank Account").stdout
    assert "--after" in shell.run("reminders bank --limit 1").stderr
    reminders = [row for page in shell.pages("reminders bank --limit 4", "reminders") for row in page]
    assert sorted((row["key"], row["name"]) for row in reminders) == [(name, n) for name in names for n in "xyz"]
    assert list(map(len, shell.pages("reminders bank Account a/b --limit 2", "reminders"))) == [2, 1]
    assert shell.pages("state get bank Account ben --map notes/2026 --limit 2", "items") == [{"x": 1, "y": 1}, {"z": 1}]


@on_every_store
def test_active_and_broken_keys_follow_changes(worker, shell):
    anna = Account.at("anna")
    worker.call(anna.credit(5))
    shell.run("state delete bank Account anna")
    assert "no stored value" in shell.run("state get bank Account anna", code=1).stderr
    assert worker.call(anna.credit(1)) == 1
    shell.run("state set bank Account anna", '"broken"')
    with pytest.raises(quorate.CallFailed, match="could not be activated"):
        worker.call(anna.balance())
    assert shell.run("state get bank Account anna").stdout == '"broken"\n'
    shell.run("state set bank Account anna -", input="\ufeff 70\r\n".encode())
    assert worker.call(anna.credit(1)) == 71


@on_every_store
@pytest.mark.slow
def test_items_are_set_and_deleted(worker, shell, monkeypatch):
    large = "x" * 300_000  # Consul takes little more
    monkeypatch.setattr(connection, "MESSAGE_BYTES_MAX", 700_000)  # so a worker has to send three of them in parts
    for item in ("a", "ab", "b"):
        shell.run(f"state set bank Account anna --map a/b --item {item}", json.dumps(large))
    assert shell.json("state get bank Account anna", code=1)["maps"] == ["a/b"]
    assert shell.json("state get bank Account anna --map a/b")["items"] == dict.fromkeys(("a", "ab", "b"), large)
    shell.run("state delete bank Account anna --map a/b --item a")
    shell.run("state get bank Account anna --map a/b --item a", code=1)
    assert shell.json("state get bank Account anna --map a/b --item ab")["value"] == large
    shell.run("state delete bank Account anna --map a/b")
    assert shell.json("state get bank Account anna --map a/b")["items"] == {}


@pytest.mark.slow
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
def test_large_value_passes_through_a_worker(worker, shell):
    large = "x" * 8_000_000
    shell.run("state set bank Account anna -", input=json.dumps(large))
    assert shell.json("state get bank Account anna")["value"] == large


def test_change_follows_on_deactivate_and_keeps_the_schema(worker, shell):
    id = uuid.uuid4()
    assert worker.call(Card.at(id).limit()) == 0
    shell.run(f"state set bank Card {str(id).upper()} 3 --schema 1")
    shell.run(f'state set bank Card "{id}" 4')
    assert worker.call(Card.at(id).limit()) == 400


@on_every_store
def test_change_says_what_did_not_exist(worker, shell):
    assert "this created a new key" in shell.run("state set bank Account ana 1").stdout
    assert shell.json("state set bank Account ana 2") == {"done": True, "existed": True, "created": None}
    for words, created in (
        ("ana 1 --map m --item ab", "map"),
        ("ana 1 --map m --item a", "item"),
        ("ana 2 --map m --item a", None),
        ("ben 1 --map m --item a", "key"),
        ("ben 1", "value"),
    ):
        assert shell.json(f"state set bank Account {words}")["created"] == created
    assert "nothing to delete" in shell.run("state delete bank Account anna").stdout
    assert [shell.json("state delete bank Account ana --map m")["existed"] for _ in range(2)] == [True, False]


@on_every_store
@pytest.mark.parametrize("place", ["anna", "anna --map m --item a"])
def test_conditional_change_needs_the_value_that_was_read(worker, shell, tmp_path, place):
    def change(*arguments, code=0):
        return shell.run(f"state set bank Account {place}", *arguments, code=code).stderr

    assert "does not exist" in change("1", "--if-value=null", code=1)
    change('{"b": {"$bytes": "/w=="}, "a": [1, {"$float": "nan"}]}', "--if-missing")
    assert "exists" in change("1", "--if-missing", code=1)
    old = tmp_path / "old.json"
    old.write_text(json.dumps(shell.json(f"state get bank Account {place}")["value"], sort_keys=True), "utf-16")
    change("1", f"--if-value=@{old}")
    for stale in (f"@{old}", "true"):
        assert "differs from --if-value" in change("2", "--if-value", stale, code=1)
    shell.run(f"state delete bank Account {place} --if-value 2", code=1)
    shell.run(f"state delete bank Account {place} --if-value 1")
    shell.run(f"state get bank Account {place}", code=1)


def test_conditional_change_keeps_the_write_of_a_running_call(worker, shell):
    worker.call(Account.at("anna").credit(5))
    admin_app.entered.clear()
    admin_app.proceed.clear()
    with ThreadPoolExecutor() as pool:
        pool.submit(worker.call, Account.at("anna", timeout=PATIENCE).linger())
        assert admin_app.entered.wait(PATIENCE)
        change = pool.submit(shell.run, "state set bank Account anna 50 --if-value 5", code=1)
        until(lambda: not admin_app.app.running.host.active["Account"])
        admin_app.proceed.set()
        assert "has just changed" in change.result().stderr
    assert worker.call(Account.at("anna").balance()) == 6


def test_change_waits_for_the_running_call(worker, shell):
    admin_app.entered.clear()
    admin_app.proceed.clear()
    with ThreadPoolExecutor() as pool:
        call = pool.submit(worker.call, Account.at("anna", timeout=PATIENCE).linger())
        assert admin_app.entered.wait(PATIENCE)
        read = pool.submit(worker.call, Account.at("anna", timeout=PATIENCE).balance())
        change = pool.submit(shell.run, "state set bank Account anna 50")
        until(lambda: not admin_app.app.running.host.active["Account"])
        admin_app.proceed.set()
        call.result(), change.result()
        assert read.result() == 50


@pytest.mark.slow
def test_change_that_gets_no_turn_never_happens(worker, shell):
    admin_app.entered.clear()
    admin_app.proceed.clear()
    with ThreadPoolExecutor() as pool:
        pool.submit(worker.call, Account.at("anna", timeout=PATIENCE).linger())
        assert admin_app.entered.wait(PATIENCE)
        shell.run("state set bank Account anna 50 --timeout 1", code=1)
        admin_app.proceed.set()
    assert worker.call(Account.at("anna").balance()) == 1


@pytest.mark.slow
def test_changes_fail_no_concurrent_call(worker, shell):
    def credit():
        for _ in range(40):
            worker.call(Account.at("anna", timeout=PATIENCE).credit(1))

    with ThreadPoolExecutor() as pool:
        callers = [pool.submit(credit) for _ in range(3)]
        while not all(caller.done() for caller in callers):
            shell.run("state set bank Account anna 1 --map other --item x")
    assert [caller.exception() for caller in callers] == [None] * 3
    assert shell.json("state get bank Account anna")["value"] == 120


@on_every_store
def test_state_is_read_without_a_worker(url, store, shell):
    with SyncRunning(lambda: admin_app.app.run(url, store=store)) as worker:
        worker.call(Account.at("anna").credit(5))
    assert shell.json("state get bank Account anna", "--store", store)["value"] == 5
    if store != "cluster":
        assert "--store" in shell.run("keys bank Account", code=1).stderr
        assert "start a worker" in shell.run("state delete bank Account anna --timeout 2", code=1).stderr


@on_every_store
def test_messages_set_aside_are_retried_once_or_dropped(impatient, worker, shell):
    shell.run("state set bank Account ben", "--", "-1")
    for cents in (1, 20, 300):
        worker.call(Account.at("anna").pay("ben", cents))
    until(lambda: [row["state"] for row in shell.json("messages bank")["messages"]] == ["set aside"] * 3)
    [first, second], [third] = shell.pages("messages bank Account --limit 2", "messages")
    assert (third["to"]["key"], third["arguments"]) == ("ben", [300, ""])
    assert "ben is frozen" in shell.run("messages bank Account anna").stdout
    shell.run("state set bank Account ben 0")
    shell.run("messages bank", "--drop", second["id"])
    shell.run("messages bank", "--retry", first["id"])
    assert shell.json("messages bank --retry all")["messages"] == 1
    until(lambda: not shell.json("messages bank")["messages"])
    shell.run("messages bank", "--retry", first["id"], code=1)
    assert worker.call(Account.at("ben").balance()) == 301


@on_every_store
def test_waiting_messages_are_dropped_or_retried_at_once(worker, shell, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", Retry(pause=100))
    shell.run("state set bank Account ben", "--", "-1")
    for cents in (1, 20, 300):
        worker.call(Account.at("anna").pay("ben", cents))
    until(lambda: shell.json("messages bank")["messages"][0]["failures"])
    first, second, _ = shell.json("messages bank")["messages"]
    shell.run("messages bank", "--drop", second["id"])
    until(lambda: shell.json("messages bank")["messages"][0]["failures"] > first["failures"])
    shell.run("state set bank Account ben 0")
    shell.run("messages bank", "--retry", first["id"])
    until(lambda: not shell.json("messages bank")["messages"])
    assert worker.call(Account.at("ben").balance()) == 301


@on_every_store
def test_all_waiting_messages_are_dropped_only_on_request(worker, shell, monkeypatch):
    monkeypatch.setattr(outbox, "RETRY", Retry(pause=100))
    shell.run("state set bank Account ben", "--", "-1")
    for sender in ["anna"] * 130 + ["carl"]:
        worker.call(Account.at(sender, timeout=PATIENCE).pay("ben", 1))
    assert "add --waiting" in shell.run("messages bank --drop all").stderr
    assert "--waiting belongs to" in shell.run("messages bank --waiting", code=2).stderr
    assert shell.json("messages bank Account anna --drop all --waiting")["messages"] == 130
    assert [row["key"] for row in shell.json("messages bank")["messages"]] == ["carl"]
    shell.run("state set bank Account ben 0")
    worker.call(Account.at("anna", timeout=PATIENCE).pay("ben", 20))
    shell.run("messages bank --retry all --waiting")
    until(lambda: worker.call(Account.at("ben", timeout=PATIENCE).balance()) == 21)


@on_every_store
def test_retry_of_a_message_that_was_overtaken_warns_first(impatient, worker, shell, monkeypatch):
    shell.run("state set bank Account ben", "--", "-1")
    for sender in "anna", "carl":
        worker.call(Account.at(sender, timeout=PATIENCE).pay("ben", 1))
    until(lambda: [row["state"] for row in shell.json("messages bank")["messages"]] == ["set aside"] * 2)
    shell.run("state set bank Account ben 0")
    worker.call(Account.at("anna", timeout=PATIENCE).pay("ben", 20))
    until(lambda: [row["overtaken"] for row in shell.json("messages bank")["messages"]] == [True, False])
    assert not shell.run("messages bank Account carl --retry all").stderr
    with monkeypatch.context() as terminal:
        terminal.setattr(click.testing._NamedTextIOWrapper, "isatty", lambda stream: True)
        assert "Retry anyway?" in shell.run("messages bank --retry all", code=1).output
    until(lambda: worker.call(Account.at("ben", timeout=PATIENCE).balance()) == 21)
    shell.run("state set bank Account ben", "--", "-1")
    assert "overtaken" in shell.run("messages bank --retry all").stderr
    until(lambda: [row["state"] for row in shell.json("messages bank")["messages"]] == ["set aside"])
    shell.run("state set bank Account ben 21")
    warning = shell.run("messages bank --retry all").stderr  # also after it was set aside again
    assert "Later messages have overtaken credit() from Account anna to Account ben" in warning
    until(lambda: worker.call(Account.at("ben", timeout=PATIENCE).balance()) == 22)


def test_call_reaches_every_kind_of_component(worker, shell):
    for _ in range(2):
        assert shell.run(f"{CALL} Account anna credit 5 note=rent --idempotency-key r1").stdout == "5\n"
    assert shell.run(f"{CALL} Account anna parts 2026-03-01").stdout == "2026\n3\n"
    for subject in ("Rate", "Teller w1"):
        shell.run(f"state set bank {subject} 7")
        assert shell.json(f"{CALL} {subject} value") == {"result": 7}
    shell.run("state set bank Account anna", "--", "-1")
    assert "anna is frozen" in shell.run(f"{CALL} Account anna credit 5", code=1).stderr


def test_mistakes_are_explained(worker, shell):
    for command, advice in {
        "keys shop Account": "expected one of bank",
        "keys bank account": "expected one of Account",
        "keys bank Account --after x": "invalid cursor",
        "state get bank Account": "needs a key",
        "state get bank Rate x": "omit the key",
        "state get bank Card 7": "expected UUID",
        "state set bank Account anna text": "double quotes",
        "state set bank Account anna [1, 2]": "single quotes",
        'state set bank Account anna {"$bytes":5}': "cannot be encoded",
        "state set bank Account anna 1234567890123456789.01": "in double quotes for a Decimal",
        'state set bank Account anna {"a":1,"a":2}': "occurs twice",
        "state set bank Account anna 1 --if-value @missing.json": "cannot read --if-value",
        "state set bank Account anna 1 --if-value 1 --if-missing": "choose either",
        "state delete bank Account anna --map m --if-value 1": "add --item",
        f"{CALL} Account anna credit 5 10115": "'\"10115\"'",
        "state delete bank Account anna --item x": "add --map",
        f"{CALL} Account balance": "KEY or METHOD is missing",
        f"{CALL} Account anna credit many": "cents: Expected `int`",
    }.items():
        assert advice in shell.run(command, code=2).stderr
