"""A list, a count and an action select what the operator meant: by age, by error, and after a task was deleted."""

import asyncio
import contextlib
import json
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
import sqlalchemy

import quorate.app as q
from app.admin.conftest import on_every_store
from app.support.bad_day import Sizes, bad_day
from polling import until
from quorate.app.admin.run_rows import RunFilter, failure_of, make_row
from quorate.app.core.records.runs import RunRecord
from quorate.app.health import monitor, status
from quorate.app.sync import SyncRunning


def work(app, url, store="cluster"):
    return SyncRunning(lambda: app.run(url, name="w1", store=store, ttl=60, stop_seconds=0.1))


def ids(shell, words):
    """Return the ids in a list, or None while its indexes are being built."""
    result = shell.run(f"runs list {words} --json", code=None)
    return None if result.exit_code else sorted(run["id"] for run in json.loads(result.stdout)["runs"])


def now():
    return datetime.now(UTC)


def record_of(status, **fields):
    return RunRecord("a", version=2, status=status, started=100.0, digest=b"", epoch=1, **fields)


# Age


@on_every_store
def test_age_counts_from_enqueue_for_every_source(url, store, shell, tmp_path, monkeypatch):
    app, engine = q.App("office"), sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    database = app.database("shop")
    database.create_tables_sync(engine)
    monkeypatch.setenv("QUORATE_APP_STORE", store)

    @app.lifespan
    def resources():
        yield {"shop": engine}
        engine.dispose()

    @app.task
    async def job() -> None: ...

    @app.workflow(slots=1)
    class Flow(q.Workflow[int, None]):
        async def run(self, seconds: int) -> None:
            await self.sleep(seconds)

    def send(method, *arguments, **options):
        with engine.begin() as connection:
            database.send_sync(connection, method, *arguments, **options)

    sources = {
        "enqueue": lambda id: job.at(id).enqueue(),
        "enqueue-delayed": lambda id: job.at(id, after=3600).enqueue(),
        "outbox": lambda id: send(job.at(id).start),
        "outbox-priority": lambda id: send(job.at(id, priority=1).start),
        "outbox-delayed": lambda id: send(job.at(id, after=3600).start),
        "outbox-workflow": lambda id: send(Flow.at(id).start, 3600),
        "outbox-workflow-group": lambda id: send(Flow.at(id).start, 3600, group="acme"),
    }

    def fill(prefix):
        for name, source in sources.items():
            source(f"{prefix}-{name}")
        return sorted(f"{prefix}-{name}" for name in sources)

    def check_lists():
        assert ids(shell, f"office --since {moment.isoformat()}") == late
        assert ids(shell, f"office --before {moment.isoformat()} --reverse") == early

    with work(app, url, store):
        shell.run("queues office default --pause")
    with app.connect_sync(url):
        early, moment, late = fill("early"), now(), fill("late")
    with work(app, url, store) as running:
        until(lambda: ids(shell, "office --newer-than 1d") == early + late)
        check_lists()
        run = running.call(job.at("early-outbox", timeout=60).status())
        assert run.enqueued < moment
        assert run.id in ids(shell, f"office --since {run.enqueued.isoformat()}")
        assert run.id not in ids(shell, f"office --before {run.enqueued.isoformat()}")
        assert "enqueued: " in shell.run("runs show office Flow early-outbox-workflow").stdout
        result = shell.run(f"runs cancel office --since {moment.isoformat()} --yes --json")
        assert sorted(run["id"] for run in json.loads(result.stdout)["runs"]) == late
        assert f"since {moment:%Y-%m-%dT%H:%M:%SZ}" in result.stderr
        until(lambda: ids(shell, "office --status canceled --newer-than 1d") == late)
    check_lists()


def test_task_of_django_is_selected_by_its_own_age_and_error(url, shell):
    with bad_day(url, Sizes(0, 0, 1, 1), is_django=True) as day:
        until(lambda: ids(shell, "django --error printer"))
        assert [len(ids(shell, f"django --error {text}")) for text in ("perform", "invoice", "printer")] == [0, 0, 1]
        shell.run("queues django default --pause")
        day.stop_worker()
        day.enqueue([["invoice", number] for number in range(5)])
        moment = now().isoformat()
        day.enqueue([["invoice", 5]])
        day.start_worker()
        assert shell.json(f"runs cancel django --since {moment} --yes")["canceled"] == 1


@pytest.mark.parametrize(("fields", "enqueued"), [({}, 100), ({"enqueued": 160.0}, 100), ({"enqueued": 9.0}, 9)])
def test_record_of_an_earlier_release_has_an_age(fields, enqueued):
    assert q.WorkflowStatus.of("job", "a", record_of("running", **fields)).enqueued.timestamp() == enqueued


# Errors

ADVICE = "; remove the cause, and resume the run"
REASONS = [
    ("failed", "send_smtp failed after 1 attempt: OSError: disk full"),
    ("failed", "Mailer 'my smtp'.send failed after 3 attempts: OSError: disk full"),
    ("stuck", f"send_smtp failed after 3 attempts: OSError: disk full{ADVICE}"),
    ("stuck", f"the compensation undo_smtp raised OSError: disk full{ADVICE}"),
]


@pytest.mark.parametrize(("status", "reason"), REASONS)
def test_error_filter_ignores_the_words_around_an_error(status, reason):
    record, wanted = record_of(status, reason=reason), ["DISK", "oserror: disk", reason]
    texts = [*wanted, "smtp", "smtp failed", "failed", "attempt", "3", "remove", "resume"]
    assert [text for text in texts if RunFilter(reason=text).matches_record(record)] == wanted


def test_filter_of_a_group_of_failures_selects_only_that_group():
    reasons = ["", "E: a", "E: A", "E: a ", "E: a b", "E: a 1", "E: login failed after 2 attempts: E: a"]
    records = [record_of("failed", reason=reason) for reason in reasons]
    for record in records:
        group = RunFilter(failure=failure_of(make_row("job", "a", record, None, "job", "").error))
        assert list(filter(group.matches_record, records)) == [record]


def declare_mail(pause=1.0):
    app, errors = q.App("office"), {"a": "smtp is down", "b": "disk full"}
    queue = app.queue("mails")

    @app.task(queue=queue, retry=q.Retry(attempts=1))
    async def send_smtp(id: str) -> None:
        if id not in errors:
            await asyncio.Future()
        raise OSError(errors[id])

    @app.task(queue=queue, retry=q.Retry(attempts=None, pause=pause, pause_max=pause))
    async def poll() -> None:
        await queue.pause()
        raise OSError("no answer")

    return SimpleNamespace(app=app, errors=errors, queue=queue, send_smtp=send_smtp, poll=poll)


@pytest.fixture
def mail(url):
    mail = declare_mail()
    with contextlib.ExitStack() as stack:
        mail.call, mail.stop = stack.enter_context(work(mail.app, url)).call, stack.close
        yield mail


def test_resume_takes_only_runs_that_still_have_the_error(shell, mail, monkeypatch):
    def fail_otherwise(selection):
        mail.errors["a"] = "charged twice"
        mail.call(mail.send_smtp.at("a", timeout=60).resume())
        until(lambda: ids(shell, "office --error charged") == ["a"])

    for id in "ab":
        mail.call(mail.send_smtp.at(id, timeout=60).start(id))
    until(lambda: ids(shell, "office send_smtp --status failed") == ["a", "b"])
    resume = "runs resume office --status failed --error smtp"
    assert [run["id"] for run in shell.json(resume)["runs"]] == ["a"]
    until(lambda: ids(shell, "office --status failed --error smtp") == ["a"])
    monkeypatch.setattr("quorate.cli.commands.app.run_repair.print_selection", fail_otherwise)
    assert "a was not resumed: its error has changed" in shell.run(resume, code=1).stderr


def test_cancel_of_waiting_tasks_takes_the_counted_ones_even_if_they_have_begun(shell, mail, monkeypatch):
    def go_on(question):
        mail.call(mail.queue.resume())
        until(lambda: ids(shell, "office --stage executing") == ["begun"])
        mail.call(mail.queue.pause())
        mail.call(mail.send_smtp.at("new", timeout=60).start("new"))

    mail.call(mail.queue.pause())
    mail.call(mail.send_smtp.at("begun", timeout=60).start("begun"))
    until(lambda: ids(shell, "office --stage waiting") == ["begun"])
    monkeypatch.setattr("quorate.cli.commands.app.run_repair.confirm", go_on)
    assert shell.json("runs cancel office --stage waiting")["canceled"] == 1
    until(lambda: ids(shell, "office send_smtp --status open") == ["new"])


@pytest.mark.parametrize("pause", [1e-6, 0.5])
def test_retry_that_waits_in_a_paused_queue_keeps_its_error(url, shell, pause):
    mail = declare_mail(pause)
    with work(mail.app, url) as running:
        running.call(mail.poll.at("p", timeout=60).start())
        until(lambda: ids(shell, "office --stage waiting --error answer") == ["p"])
        assert sum(bool(step["failures"]) for step in shell.json("runs show office poll p")["steps"]) == 1
        assert shell.json("runs cancel office --error answer --yes")["canceled"] == 1


def test_task_whose_delay_ends_without_a_worker_is_listed_as_it_is_counted(shell, mail):
    mail.call(mail.queue.pause())
    until(lambda: ids(shell, "office poll") == [])
    for id, after in ("later", 3600), ("due", 1):
        mail.call(mail.poll.at(id, timeout=60, after=after).start())
    mail.stop()
    until(lambda: shell.json("queues office")["queues"][0]["waiting"] == 1)
    assert [ids(shell, f"office --stage {stage}") for stage in ("waiting", "delayed")] == [["due"], ["later"]]


# Tasks that no worker declares


def declare_versions():
    old, new = q.App("office"), q.App("office")

    async def kept() -> None: ...
    async def gone() -> None: ...
    async def alone() -> None: ...

    @old.workflow(slots=1)
    class Flow(q.Workflow[int, None]):
        async def run(self, seconds: int) -> None:
            await self.sleep(seconds)

    new.task()(kept)
    return SimpleNamespace(
        old=old, new=new, Flow=Flow, kept=old.task()(kept), gone=old.task()(gone),
        alone=old.task(queue=old.queue("own"), retention=1)(alone),
    )  # fmt: skip


@pytest.fixture
def reasons(shell, monkeypatch):
    """Return the texts of health by kind and component, from fresh counts."""

    def read():
        [app] = shell.json("status office", code=None)["apps"]
        return {(reason["kind"], reason["component"]): reason["text"] for reason in app["health"]["reasons"]}

    monkeypatch.setattr(monitor, "COUNT_SECONDS", 0)
    monkeypatch.setattr(monitor, "COUNT_SECONDS_MAX", 0)
    return read


@on_every_store
def test_open_runs_of_a_deleted_task_are_counted_and_the_remedy_is_named(url, store, shell, reasons, monkeypatch):
    office = declare_versions()
    with work(office.old, url, store) as running:
        shell.run("queues office default --pause")
        until(lambda: running._reconnect().watcher.table.pauses)
        for task, id in (office.kept, "k"), (office.gone, "g1"), (office.gone, "g2"):
            running.call(task.at(id, timeout=60).start())
        running.call(office.Flow.at("f", timeout=60).start(3600))
        until(lambda: ids(shell, "office --newer-than 1d") == ["f", "g1", "g2", "k"])
    with office.old.connect_sync(url):
        office.gone.at("g3").enqueue()
    with work(office.new, url, store):
        until(lambda: {name for kind, name in reasons() if kind == "runs_undeclared"} == {"Flow", "gone"})
        until(lambda: "has 3 open runs" in reasons().get(("runs_undeclared", "gone"), ""))
        for key in ("runs_undeclared", "gone"), ("queue_no_worker", "queue:default"):
            until(lambda key=key: "`quorate app remove APP gone`" in reasons().get(key, ""))
        until(lambda: "office: needs attention" in shell.run("status office", code=None).stdout)
        if store != "cluster":
            assert ids(shell, "office gone") == ["g1", "g2", "g3"]  # through the worker
            monkeypatch.setenv("QUORATE_APP_STORE", store)
        assert ids(shell, "office --queue default") == ["g1", "g2", "g3", "k"]
        assert "app remove" in shell.json("runs show office gone g1")["status"]["reason"]
        shell.run("runs cancel office gone g1")
        assert shell.run("runs cancel office --queue default --yes").stdout.startswith("canceled 3 of 3 ")
        for words in "cancel office Flow f", "signal office Flow f go":
            assert "`quorate app remove office " in shell.run(f"runs {words}", code=2).stderr
        for words in "remove office gone --yes", "remove office Flow --yes", "queues office default --resume":
            shell.run(words)
        until(lambda: not reasons())


def test_deleted_task_without_open_runs_needs_no_action(url, shell, reasons, monkeypatch):
    office = declare_versions()
    monkeypatch.setattr(status, "LATE_SECONDS", 0)
    with work(office.old, url) as running:
        until(lambda: len(shell.json("runs list office")["workflows"]) == 4)
        for task in office.gone, office.alone:
            running.call(task.at("done", timeout=60).execute())
        ended = now()
    with work(office.new, url):
        until(lambda: (now() - ended).total_seconds() > 2 and not reasons())  # the erasure of a run is overdue by then
        assert ids(shell, "office gone") == ["done"]
        assert shell.run("queues office").stderr.count("no worker") == 0


def test_commands_before_the_first_worker(url, shell):
    mail = declare_mail()
    with mail.app.connect_sync(url):
        mail.poll.enqueue()
    assert [(row["workflow"], row["running"]) for row in shell.json("runs list office")["workflows"]] == [("poll", 1)]
    assert len(ids(shell, "office poll")) == 1
    assert "no workflow or task 'pol': expected one of poll" in shell.run("runs list office pol", code=2).stderr
    for words in "mials", "mails", "mails --task poll":
        assert "is unknown" in shell.run(f"queues office {words} --pause").stderr
    shell.run("remove office poll --yes")
    assert not shell.json("runs list office")["workflows"]
    with work(mail.app, url):
        assert shell.json("queues office")["queues"][0]["is_paused"]
        assert "mials" in shell.run("queues office").stderr
        assert shell.run("queues office mails --pause").stderr == ""


def test_misspelled_or_empty_name_selects_nothing(shell, mail):
    mail.call(mail.poll.at("p", timeout=60, after=3600).start())
    until(lambda: ids(shell, "office poll") == ["p"])
    for template in [
        "runs list office {}", "runs failures office {}", "runs show office {} p", "runs signal office {} p go",
        "runs cancel office {} --status open --yes", "runs resume office {} --status failed", "runs end office {} p -y",
        "runs cancel office poll {}", "runs cancel office --queue {} --yes", "runs cancel {} --status open --yes",
        "messages office {} --drop all", "messages office --drop {}", "messages office --retry {}",
        "remove office {} --yes", "remove office --job {} --yes", "erase office {} p --yes", "state delete office {} p",
        "queues office {} --pause", "queues office mails --task {} --pause", "limits office {} --pause",
        "schedules office {} --delete",
    ]:  # fmt: skip
        for name in "pol", "":
            words = [word.format(name) for word in template.split()]
            result = shell.run(" ".join(words[:2]), *words[2:], code=None)
            assert (result.exit_code in (1, 2), "a workflow '" in result.stderr) == (True, False), words
    assert ids(shell, "office --stage delayed") == ["p"]
