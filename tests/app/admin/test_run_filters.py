"""`quorate app runs list`, `failures`, `cancel` and `resume` with filters."""

import asyncio
import contextlib
import signal
import threading
from types import SimpleNamespace

import msgspec
import pytest
import sqlalchemy
from pydantic import BaseModel, Field, SecretStr

import quorate
import quorate.app as q
from app.admin.conftest import on_every_store
from polling import until
from quorate.app.admin import arrivals, failures, run_search, runs
from quorate.app.admin.run_reader import AppRuns
from quorate.app.admin.run_rows import describe_call, failure_of
from quorate.app.database.relay import Databases
from quorate.app.sync import SyncRunning
from quorate.app.workflows.operations.control import RunControl, to_plain_data
from quorate.cli.commands.app import run_selection

ESCAPE = "\x1b[2J\x9b[red]"


class Login(BaseModel):
    user: str
    password: SecretStr
    note: str = Field(exclude=True)


def declare():
    app = q.App("office")
    mails, prints = app.queue("mails", concurrency=1), app.queue("prints", concurrency=1)

    async def act(what: str) -> None:
        if what.startswith("fail"):
            raise OSError(what)
        if what == "hang":
            await asyncio.Future()

    @app.task(queue=mails, retry=q.Retry(pause=3600, pause_max=3600))
    async def mail(what: str, login: Login | None = None) -> None:
        await act(what)

    @app.task(queue=prints, retry=q.Retry(attempts=1))
    async def letter(what: str) -> None:
        await act(what)

    return SimpleNamespace(app=app, mail=mail, letter=letter, prints=prints)


@pytest.fixture
def office(url, store, shell):
    office = declare()

    def start(task, id, *arguments, **options):
        office.running.call(task.at(id, timeout=60, **options).start(*arguments))

    def ids(options=""):
        pages = shell.pages(f"runs list office {options}", "runs")
        return [run["id"] for page in pages for run in page]

    with contextlib.ExitStack() as stack:
        office.running = stack.enter_context(
            SyncRunning(lambda: office.app.run(url, name="w1", store=store, stop_seconds=0.1))
        )
        office.start, office.ids, office.stop = start, ids, stack.close
        until(lambda: len(shell.json("runs list office")["workflows"]) == 2)
        yield office


@pytest.fixture
def mixed(office):
    """Runs in each stage, and failed ones."""
    office.start(office.letter, "f1", "fail 17")
    office.start(office.letter, "f2", "fail 4711")
    office.start(office.mail, "r", "fail again")
    until(lambda: (office.ids("letter --status failed"), office.ids("--stage retrying")) == (["f1", "f2"], ["r"]))
    office.start(office.mail, "e", "hang", priority=-1)
    until(lambda: office.ids("--stage executing") == ["e"])
    office.start(office.mail, "w1", "order 4711", group="acme")
    office.start(office.mail, "w2", "x" * 5000 + " The End")
    office.start(office.letter, "d", "later", after=3600, group="acme")
    return office


SELECTIONS = {
    "mail": "r e w1 w2", "--queue prints": "f1 f2 d", "--queue mails --status open": "r e w1 w2",
    "--stage waiting": "w1 w2", "--stage delayed": "d", "--stage retrying": "r", "--group acme": "d w1",
    "--arguments 4711": "f2 w1", "--arguments end": "w2", "--error oserror": "f1 f2 r", "--error again": "r",
    "--older-than 1h": "", "--newer-than 1h --stage retrying": "r", "letter --older-than 0 --status failed": "f1 f2",
}  # fmt: skip


@on_every_store
def test_filters_select_the_same_runs_in_any_direction_and_page_size(shell, mixed, monkeypatch):
    monkeypatch.setattr(run_search, "PAGE_RUNS", 2)
    for options, expected in (SELECTIONS | {"--stage executing": "e"}).items():
        assert mixed.ids(f"{options} --limit 2") == expected.split(), options
    assert mixed.ids("--newer-than 1h --reverse --limit 3") == ["w2", "w1", "e", "r", "d", "f2", "f1"]
    rows = {run["id"]: run for run in shell.json("runs list office mail")["runs"]}
    assert (rows["w1"]["task"], rows["w1"]["queue"], rows["w1"]["arguments"]) == ("mail", "mails", '"order 4711", null')
    assert (len(rows["w2"]["arguments"]), rows["r"]["error"], rows["e"]["worker"]) == (80, "OSError: fail again", "w1")
    assert rows["r"]["since"] < rows["r"]["until"]
    text = " ".join(shell.run("runs list office mail").stdout.split())
    assert all(part in text for part in ("waits for a free worker", "in w1 since", "fail again; next attempt at"))


@on_every_store
def test_tasks_are_read_and_changed_without_workers(shell, mixed, store, monkeypatch):
    groups = shell.json("runs failures office")["groups"]
    mixed.stop()
    if store != "cluster":
        assert "--store" in shell.run("runs list office mail", code=None).stderr
        monkeypatch.setenv("QUORATE_APP_STORE", store)
    for options, expected in SELECTIONS.items():
        # The task that was executing waits again.
        assert [id for id in mixed.ids(options) if id != "e" or "e" in expected.split()] == expected.split(), options
    assert [(row["workflow"], row["failed"]) for row in shell.json("runs list office")["workflows"]] == [
        ("letter", 2), ("mail", 0),
    ]  # fmt: skip
    assert shell.json("runs failures office")["groups"] == groups
    assert shell.json("runs show office mail r")["traceback"].endswith("OSError: fail again\n")
    assert shell.json("runs journal office letter f1")["record"]["status"] == "failed"
    assert "does not exist" in shell.run("runs show office mail other", code=2).stderr
    assert "expected one of letter, mail" in shell.run("runs list office other", code=2).stderr
    assert "only a worker can signal" in shell.run("runs signal office mail w1 go", code=None).stderr
    for command in "cancel office mail w1", "resume office letter f1", "end office mail r --yes":
        shell.run(f"runs {command}")
    assert shell.json("runs cancel office --stage waiting --queue mails --yes")["canceled"] >= 1
    assert "f1" in mixed.ids("--stage waiting")
    assert shell.json("runs erase office --status failed --yes")["erased"] == 1
    shell.run("erase office mail r --yes")
    assert {"w1", "w2"} <= set(mixed.ids("mail --status canceled")) <= {"e", "w1", "w2"}
    assert mixed.ids("letter") == ["d", "f1"]


def test_workers_read_for_a_process_that_cannot_open_the_store(shell, mixed, monkeypatch):
    def lack_driver(*arguments):
        raise ImportError("asyncpg")

    groups = shell.json("runs failures office")["groups"]
    monkeypatch.setattr("quorate.app.admin.run_reader.open_for_reading", lack_driver)
    for options, expected in SELECTIONS.items():
        assert mixed.ids(options) == expected.split(), options
    assert shell.json("runs failures office")["groups"] == groups
    assert shell.json("runs cancel office --stage executing --yes")["runs"][0]["id"] == "e"


def test_runs_are_listed_although_no_worker_has_stored_the_names_of_tasks(url, shell, mixed):
    mixed.stop()
    with quorate.connect(url) as client:
        assert client.delete(".quorate/app/office/programs")
    assert mixed.ids("--arguments 4711") == ["f2", "w1"]


def test_executing_task_is_found_without_reading_the_waiting_ones(shell, office, monkeypatch):
    shell.run("queues office mails --pause")
    for number in range(12):
        office.start(office.mail, f"w{number}", "hang")
    office.start(office.mail, "urgent", "hang", priority=1)
    assert "its queue mails is paused" in shell.run("runs list office mail --limit 1").stdout
    shell.run("queues office mails --resume")
    monkeypatch.setattr(run_search, "PAGE_RUNS", 2)
    until(lambda: office.ids("mail --stage executing") == ["urgent"])
    searches, search = [], AppRuns.search
    monkeypatch.setattr(AppRuns, "search", lambda *arguments: searches.append(1) or search(*arguments))
    assert (office.ids("mail --stage executing"), len(searches)) == (["urgent"], 1)


def test_attempt_in_another_worker_is_located(url, shell):
    office = declare()
    with (
        SyncRunning(lambda: office.app.run(url, name="idle", queues=["prints"], stop_seconds=0.1)) as running,
        SyncRunning(lambda: declare().app.run(url, name="busy", weight=0.001, stop_seconds=0.1)),
    ):
        running.call(office.mail.at("e", timeout=60).start("hang"))
        until(lambda: "in busy since" in shell.run("runs list office --stage executing", code=None).stdout)
        assert shell.json("runs show office mail e")["status"]["worker"] == "busy"


def test_hidden_values_are_neither_shown_nor_found(shell, office):
    office.start(office.mail, "a", "fail", Login(user="anna", password="hunter2", note="private"))
    until(lambda: office.ids("--stage retrying"))
    assert [office.ids(f"--arguments {text}") for text in ("ANNA", "hunter", "private", "*")] == [["a"], [], [], []]
    for command in "list office mail", "list office mail --json", "failures office", "cancel office --status open":
        output = shell.run(f"runs {command}", code=None).output
        assert ("hunter2" in output, "private" in output, "anna" in output) == (False, False, "failures" not in command)


def test_arguments_and_errors_cannot_control_a_terminal(shell, office):
    office.start(office.letter, ESCAPE, f"fail {ESCAPE}\nletter: 9 failed")
    until(lambda: office.ids("letter --status failed"))
    for command in "list office letter", "failures office", "resume office --status failed":
        for option in "", "--json":
            output = shell.run(f"runs {command} {option}").output
            assert ("[red]" in output, output.replace("\n", "").isprintable()) == (True, True), (command, option)
            assert "\nletter: 9" not in output
            until(lambda: office.ids("letter --status failed"))


@pytest.mark.parametrize("text", ['[["\\ud800"], {}]', "[[", "7"])
def test_any_envelope_of_django_can_be_listed(text):
    task, arguments = describe_call("queue-default", {"task": "shop.add", "arguments": text, "enqueued_at": 1.0})
    assert (task, bool(arguments.encode())) == ("shop.add", True)


def test_failures_are_grouped_and_a_bounded_read_says_so(shell, mixed, monkeypatch):
    def groups(options=""):
        report = shell.json(f"runs failures office {options}")
        return [(one["task"], one["state"], one["title"], one["count"], one["id"]) for one in report["groups"]]

    letters, mails = (
        ("letter", "failed", "OSError: fail *", 2, "f2"),
        ("mail", "retrying", "OSError: fail again", 1, "r"),
    )
    assert (groups(), groups("--queue mails"), groups("--limit 1")) == ([letters, mails], [mails], [letters])
    assert shell.run("runs failures office").stdout.count("raise OSError(what)") == 2
    assert "has not failed" in shell.run("runs failures office --stage waiting", code=2).stderr
    monkeypatch.setattr(run_search, "PAGE_RUNS", 1)
    monkeypatch.setitem(failures.group_failures.__kwdefaults__, "runs_max", 1)
    report = shell.json("runs failures office")
    assert (report["is_partial"], report["scanned"], len(report["groups"])) == (True, 2, 2)
    assert "letter: at least 1 failed" in shell.run("runs failures office").stdout


def test_error_of_a_group_selects_no_other_group(shell, office):
    office.start(office.letter, "a", "fail 1")
    office.start(office.letter, "b", "fail 2 was charged already")
    until(lambda: office.ids("letter --status failed") == ["a", "b"])
    rows = shell.json("runs list office", "--error", "oserror: fail *")["runs"]
    assert [run["id"] for run in rows] == ["a"]


@pytest.mark.parametrize("text", ["{} Server Error: x for url: u", "Client error '{} Gone' for url 'u'", "HTTP {}"])
def test_http_statuses_are_different_failures(text):
    assert failure_of(f"HTTPError: {text.format(503)}") != failure_of(f"HTTPError: {text.format(404)}")


def test_argument_that_json_cannot_show_hides_no_other():
    assert to_plain_data(msgspec.msgpack.encode([{(1, 2): "seat"}, 4711])) == ["<9 bytes>", 4711]


def test_cancel_leaves_out_runs_that_have_changed_since_the_count(shell, office, monkeypatch):
    def change_runs(question):
        call = office.running.call
        call(office.mail.at("reused", timeout=60).cancel())
        until(lambda: call(office.mail.at("reused", timeout=60).status()).status == "canceled")
        shell.run("erase office mail reused --yes")
        office.start(office.mail, "reused", "important", after=3600)
        call(office.prints.resume())
        call(office.letter.at("done", timeout=60).result(timeout=60))

    office.running.call(office.prints.pause())
    office.start(office.letter, "done", "spring")
    for id in "reused", "same":
        office.start(office.mail, id, "spring", after=3600)
    monkeypatch.setattr("quorate.cli.commands.app.run_repair.confirm", change_runs)
    output = shell.run("runs cancel office --arguments spring", code=1)
    assert output.stdout == "canceled 1 of 3 open runs\n"
    assert "done was not canceled: it has ended as completed" in output.stderr
    assert "reused was not canceled: another run has this id" in output.stderr
    assert not office.running.call(office.mail.at("reused").status()).is_canceling
    assert office.ids("--stage delayed") == ["reused"]


def test_change_of_many_runs_is_confirmed_on_a_terminal(shell, mixed, monkeypatch):
    monkeypatch.setattr("quorate.cli.commands.app.run_repair.has_terminal", lambda: True)
    monkeypatch.setattr(run_selection, "has_terminal", lambda: True)
    for command in "cancel office --group acme", "resume office --queue prints --status failed":
        assert "2 runs match" in shell.run(f"runs {command}", input="n\n", code=1).stderr
    assert not any(run["is_canceling"] for run in shell.json("runs list office --group acme")["runs"])
    assert mixed.ids("--group acme --status open") == ["d", "w1"]
    assert shell.json("runs show office letter f1")["repairs"] == []
    assert shell.run("runs cancel office --group acme", input="y\n").stdout.endswith("canceled 2 of 2 open runs\n")
    until(lambda: mixed.ids("--status canceled --newer-than 1h") == ["d", "w1"])
    shell.run("runs cancel office mail --status open --yes")
    until(lambda: not mixed.ids("mail --status open"))


def test_interrupted_cancel_can_be_repeated(shell, office, monkeypatch):
    for id in "abcde":
        office.start(office.letter, id, "later", after=3600)
    cancel = RunControl.cancel

    async def interrupt_at_c(self, workflow, id):
        if id == "c":
            signal.default_int_handler(signal.SIGINT, None)
        await cancel(self, workflow, id)

    with monkeypatch.context() as patch:
        patch.setattr(runs, "CANCELS_MAX", 1)
        patch.setattr("quorate.cli.output.progress.LOG_SECONDS", 0)
        patch.setattr(RunControl, "cancel", interrupt_at_c)
        errors = shell.run("runs cancel office --stage delayed --yes", code=130).stderr
    assert "canceled 1 of 5\n" in errors
    assert "at least 2 of 5 runs were canceled" in errors
    assert [run["id"] for run in shell.json("runs cancel office --stage delayed --yes")["runs"]] == [*"cde"]


def test_cancel_waits_for_earlier_rows_of_an_outbox(url, shell, tmp_path, monkeypatch):
    app, is_free = q.App("office"), threading.Event()
    database, engine = app.database("shop"), sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    database.create_tables_sync(engine)

    @app.lifespan
    def resources():
        yield {"shop": engine}
        engine.dispose()

    @app.task(queue=app.queue("jobs"))
    async def job() -> None:
        pass

    find = Databases.find_obstacle
    monkeypatch.setattr(Databases, "find_obstacle", lambda *arguments: find(*arguments) if is_free.is_set() else "held")
    with SyncRunning(lambda: app.run(url, stop_seconds=0.1)):
        until(lambda: shell.json("runs list office")["workflows"])
        for id in "abc":
            with engine.begin() as connection:
                database.send_sync(connection, job.at(id, after=3600).start)
        cancel = "runs cancel office --queue jobs --yes"
        assert shell.json(f"{cancel} --no-wait")["canceled"] == 0
        with monkeypatch.context() as patch:
            patch.setattr(arrivals, "STALL_SECONDS", 0)
            assert "nothing was canceled" in shell.run(cancel, code=None).stderr
        progress = contextlib.nullcontext(lambda text, *_: "incoming" in text and is_free.set())
        monkeypatch.setattr("quorate.cli.commands.app.run_repair.show_progress", lambda: progress)
        assert shell.json(cancel)["canceled"] == 3
    with engine.begin() as connection:
        database.send_sync(connection, job.at("d").start)
    engine.dispose()
    for command in "cancel", "show":  # without a worker, the row stays in the outbox, and its id is not wrong
        assert "still in the database's outbox" in shell.run(f"runs {command} office job d", code=2).stderr


def test_mistakes_in_filters_are_named(shell, office):
    for words, text in [
        ("cancel office", "no run is selected"),
        ("cancel office mail", "no run is selected"),
        ("cancel office mail a", "does not exist"),
        ("cancel office mail a --stage waiting", "either an ID or a filter"),
        ("cancel office --arguments=", "would select every run"),
        ("cancel office --arguments spring --arguments anna", "only once"),
        ("cancel office --error down --error late", "only once"),
        ("cancel office --status failed", "can be canceled"),
        ("cancel office --queue mail", "expected one of mails, prints"),
        ("cancel office shop.tasks.mail --status open", "expected one of letter, mail"),
        ("resume office --stage retrying", "continues by itself"),
        ("list office --older-than soon", "not a valid"),
        ("list office --older-than 1e300", "not in the range"),
        ("list office --older-than nan", "nan"),
        ("list office --group \udcff", "group"),
    ]:
        assert text in shell.run(f"runs {words}", code=2).stderr, words
    assert "would select every run" in shell.run("runs cancel office", "--arguments", " ", code=2).stderr
    assert "add --status failed" in shell.run("runs resume office --error down").stderr
