"""New projects of Django on SQLite, with real workers and web servers. tests/postgres/test_django.py repeats them."""

import ast
import contextlib
import hashlib
import json
import socket
import subprocess
from pathlib import Path

import httpx
import pytest

import quorate.app.django
from app.support.django_project import PATIENCE, TWO_SETTINGS, new_project
from polling import until

SERVERS = {
    "gunicorn": "gunicorn mysite.wsgi --preload --workers=2 --threads=2 --bind=fd://{}",
    "uvicorn": "uvicorn mysite.asgi:application --lifespan=off --fd={}",
}
CONNECT_BEFORE_THE_FORK = """
from django.db import connections
from shop.tasks import store
import os
if "EARLIER_ID" in os.environ:
    assert store.get_result(os.environ["EARLIER_ID"]).is_finished
    connections.close_all()
"""


@pytest.fixture
def project():
    with new_project() as project:
        project.configure('DATABASES["second"] = {**DATABASES["default"], "NAME": BASE_DIR / "second.sqlite3"}')
        yield project


def make_immediate(project):
    project.configure("""
for name, entry in DATABASES.items():
    if entry["ENGINE"].endswith("sqlite3"):
        entry |= {"OPTIONS": {"transaction_mode": "IMMEDIATE"}, "TEST": {"NAME": BASE_DIR / f"test-{name}.sqlite3"}}
""")


def wait_for_status(shell, name, status):
    until(lambda: shell(f"{name}.refresh() or str({name}.status)") == repr(status), PATIENCE)


def test_two_settings_and_two_commands_run_a_task(project):
    project.configure(TWO_SETTINGS)
    project.manage("migrate")
    assert "No changes detected" in project.manage("makemigrations", "--check")
    with project.shell() as shell:
        assert shell("(early := add.enqueue(1, b=2)).refresh() or early.kwargs") == "{'b': 2}"
        with project.worker("--name=one"):
            wait_for_status(shell, "early", "SUCCESSFUL")
            assert shell("early.return_value, early.worker_ids") == "(3, ['one'])"
            for _ in range(2):  # the worker outlives the pool of processes
                shell("(forking := misbehave.enqueue('fork'))")
                wait_for_status(shell, "forking", "SUCCESSFUL")
        assert shell("early.refresh()") == "Unreachable"
        shell("connection.close() or (child := os.fork()) or os._exit(add.enqueue(1).status != 'READY')")
        assert shell("os.waitpid(child, 0)[1]") == "0"
        id = shell("early.id")
    with project.shell() as shell:  # this process has never been connected, and the node has stopped with the worker
        assert shell(f"add.get_result({id})") == "Unreachable"


def test_worker_starts_its_node_although_the_environment_names_that_node(project):
    """A user may export this URL for the command ``quorate``, and the same shell may then start a worker."""
    project.configure(TWO_SETTINGS)
    project.manage("migrate")
    url = project.manage("shell", "-v0", "-c", "import quorate.app.django as d; print(d.url())").strip()
    project.environment["QUORATE_URL"] = f"{url}?timeout=30"
    with project.shell() as shell, project.worker():
        shell("(result := add.enqueue(1, b=2))")
        wait_for_status(shell, "result", "SUCCESSFUL")


def test_broken_module_of_tasks_blocks_only_the_worker_and_can_be_excluded(project):
    (project.folder / "vendor").mkdir()
    (project.folder / "vendor/tasks.py").write_text("raise RuntimeError('no broker')")
    project.configure(f'{TWO_SETTINGS}INSTALLED_APPS += ["vendor"]')
    assert "cannot import vendor.tasks (RuntimeError: no broker)" in project.manage("migrate")
    with pytest.raises(AssertionError, match=r'CommandError: cannot import .* add "vendor" to OPTIONS\["exclude"\]'):
        project.manage("quorate_worker")
    project.configure('TASKS["default"]["OPTIONS"] = {"exclude": ["vendor"]}')
    assert "vendor" not in project.manage("check")


def test_command_line_sets_django_up_for_an_app_that_imports_models(project):
    project.configure(TWO_SETTINGS)
    with project.start("-m", "quorate", "app", "schema", "shop.flows:app", stdout=subprocess.PIPE) as command:
        assert b"quorate_outbox" in command.communicate()[0]


def test_backend_in_the_tests_of_a_project(project):
    """These are the tests of support/django_shop/tests.py."""
    project.configure(TWO_SETTINGS)
    make_immediate(project)
    assert "\nOK" in project.manage("test", "--noinput", "shop")


@pytest.mark.parametrize("place", ["InWorker", pytest.param("InChild", marks=pytest.mark.slow)])
def test_each_way_to_end_an_attempt_reaches_each_kind_of_task(project, place):
    project.configure(TWO_SETTINGS + 'TASKS["default"]["OPTIONS"] = {"modules": ["shop.lingering"]}')
    make_immediate(project)
    assert "\nOK" in project.manage("test", "--noinput", f"shop.endings.{place}")


def test_workers_take_their_queues_and_run_the_own_app(project):
    project.configure(f'{TWO_SETTINGS}TASKS["default"]["QUEUES"] = ["default", "mail"]\nQUORATE_APP = "shop.flows:app"')
    project.configure('TASKS["default"]["OPTIONS"] = {"queues": {"mail": {"process": True}}}')
    make_immediate(project)
    project.manage("migrate")
    with project.shell() as shell, project.worker("--queue=default", "--name=main", "--processes=1"):
        shell("(mail := misbehave.using(queue_name='mail').enqueue('not at all'))")
        shell("flows.shop.send_sync(connection, flows.Checkout.at('1').start, 'vase')")
        until(lambda: shell("Group.objects.filter(name='receipt for vase').count()") == "1", PATIENCE)
        shell("flows.shop.send_sync(connection, flows.store_in_child.start, 'child')")
        until(lambda: shell("Group.objects.filter(name='child').count()") == "1", PATIENCE)
        shell("flows.note_whether_collector_scans_the_program.enqueue()")
        until(lambda: shell("Group.objects.filter(name__in=['scanned', 'frozen']).count()") == "1", PATIENCE)
        assert shell("Group.objects.filter(name='frozen').exists()") == "True"
        assert shell("mail.refresh() or mail.attempts") == "0"
        with project.worker("--queue=mail", "--name=mailer", "--processes=1", "--child-tasks=1") as mailer:
            wait_for_status(shell, "mail", "SUCCESSFUL")
            assert shell("mail.worker_ids") == "['mailer']"
            shell("(reader := look_up.using(queue_name='mail').enqueue(mail.id))")
            wait_for_status(shell, "reader", "SUCCESSFUL")
            assert shell(f"reader.return_value[0] not in (mail.return_value, {mailer.pid})") == "True"
            assert shell("reader.return_value[1] == mail.return_value") == "True"


def test_own_task_is_enqueued_at_the_url_of_the_project_except_in_tests(project):
    project.configure('INSTALLED_APPS += ["quorate.app.django"]\nQUORATE_APP = "shop.flows:app"')
    make_immediate(project)
    project.manage("migrate")
    with project.shell() as shell, project.worker("--processes=1"):
        until(lambda: shell("flows.store_in_child.at('1').enqueue('enqueued')") == "'1'", PATIENCE)
        until(lambda: shell("Group.objects.filter(name='enqueued').count()") == "1", PATIENCE)
        assert shell("flows.q.App('other').task(name='stray')(lambda: None).enqueue()") == "ConfigError"
        shell("__import__('django.test.utils').test.utils.setup_test_environment()")
        assert shell("flows.store_in_child.enqueue('from a test')") == "ConfigError"


def test_supervisor_serves_probes_and_reloads_its_workers_and_commands_find_them(project):
    project.configure(f'{TWO_SETTINGS}QUORATE_APP = "shop.flows:app"')
    make_immediate(project)
    project.manage("migrate")
    log, tasks = project.folder / "log", project.folder / "shop/tasks.py"

    def logged(message):
        lines = [json.loads(line) for line in log.read_text().split("\n")[:-1]]
        return [line for line in lines if line["message"] == message]

    options = "--workers=2", "--reload", "--http=127.0.0.1:0", "--log-format=json", "--name=w"
    with log.open("w") as file, project.worker(*options, stderr=file), project.shell() as shell:
        until(lambda: len(logged("worker started")) == 4, PATIENCE)
        started = {(line["app"], line["worker"]) for line in logged("worker started")}
        assert started == {(app, name) for app in ("django", "shop") for name in ("w-1", "w-2")}
        with httpx.Client(base_url=f"http://{logged('serving HTTP')[0]['address']}", trust_env=False) as web:
            until(lambda: web.get("/ready", timeout=PATIENCE).is_success, PATIENCE)
            metrics = web.get("/metrics", timeout=PATIENCE).text
        assert 'app="django"' in metrics
        assert 'app="shop"' in metrics
        tasks.write_text(tasks.read_text().replace("return a + b", "return a - b"))
        until(lambda: len(logged("worker started")) >= 8, PATIENCE)
        id = shell("(result := add.enqueue(1, b=2)).id").strip("'")
        wait_for_status(shell, "result", "SUCCESSFUL")
        assert shell("result.return_value") == "-1"
        assert "completed" in project.manage("quorate", "app", "runs", "show", "django", "queue-default", id)


def test_command_quorate_needs_no_worker_and_keeps_its_exit_codes(project):
    project.configure(TWO_SETTINGS)
    project.manage("quorate", "put", "color", "red")
    assert project.manage("quorate", "get", "color") == "red"
    with project.start("manage.py", "quorate", "get", "--absent") as command:
        assert command.wait(PATIENCE) == 2


@pytest.mark.slow
def test_task_of_a_killed_worker_runs_again(project):
    project.configure(TWO_SETTINGS)
    project.manage("migrate")
    with project.shell() as shell:
        shell("(result := misbehave.enqueue('hang'))")
        with project.worker("--name=killed") as worker:
            wait_for_status(shell, "result", "RUNNING")
            worker.kill()
            worker.wait()
        with project.worker("--name=stopped", "--stop-seconds=1") as worker:
            wait_for_status(shell, "result", "SUCCESSFUL")
            assert shell("result.return_value, result.worker_ids") == f"({worker.pid}, ['killed', 'stopped'])"
            shell("(plain := misbehave.enqueue('hang')), (other := misbehave_async.enqueue('hang'))")
            wait_for_status(shell, "plain", "RUNNING")
            wait_for_status(shell, "other", "RUNNING")
        with project.worker("--stop-seconds=1"):
            wait_for_status(shell, "plain", "SUCCESSFUL")
            until(lambda: shell("other.refresh() or (other.attempts, other.errors)") == "(2, [])", PATIENCE)


@contextlib.contextmanager
def serve(project, server):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command, address = SERVERS[server].format(listener.fileno()), f"http://127.0.0.1:{listener.getsockname()[1]}"
        with (
            project.start("-m", *command.split(), pass_fds=[listener.fileno()]),
            httpx.Client(base_url=address, timeout=PATIENCE, trust_env=False, headers={"Connection": "close"}) as web,
        ):
            yield web


@pytest.mark.parametrize(
    ("server", "alias"),
    [
        ("gunicorn", "default"),
        ("uvicorn", "second"),
        pytest.param("gunicorn", "second", marks=pytest.mark.slow),
        pytest.param("uvicorn", "default", marks=pytest.mark.slow),
    ],
)
def test_task_runs_later_unless_its_request_rolls_back(project, server, alias):
    project.configure(f"""{TWO_SETTINGS}
TASKS["default"]["OPTIONS"] = {{"database": "{alias}"}}
DATABASES["{alias}"]["ATOMIC_REQUESTS"] = True
ROOT_URLCONF, DEBUG, ALLOWED_HOSTS = "shop.urls", False, ["127.0.0.1"]
""")
    make_immediate(project)
    with (project.folder / "mysite/wsgi.py").open("a", encoding="utf-8") as file:
        file.write(CONNECT_BEFORE_THE_FORK)
    for name in {"default", alias}:
        project.manage("migrate", f"--database={name}")

    def status(id):
        response = web.get(f"/result/{id}")
        return response.is_success and response.json()["status"]

    with contextlib.ExitStack() as stack:
        web = stack.enter_context(serve(project, server))
        assert web.get("/order/refused-early").status_code == 500
        id = web.get("/order/early").json()["id"]
        assert status(id) == "READY"
        stack.enter_context(project.worker())
        until(lambda: status(id) == "SUCCESSFUL", PATIENCE)
        if server == "gunicorn":
            project.environment["EARLIER_ID"] = id
            web = stack.enter_context(serve(project, server))
        assert web.get("/order/refused-late").status_code == 500
        id = web.get("/order/late").json()["id"]
        until(lambda: status(id) == "SUCCESSFUL", PATIENCE)
        assert [status(id) for _ in range(10)] == 10 * ["SUCCESSFUL"]
    script = "from django.contrib.auth.models import Group; print(sorted(group.name for group in Group.objects.all()))"
    assert project.manage("shell", "-v0", "-c", script).strip() == "['early', 'late']"


def test_first_migration_does_not_follow_later_tables():
    source = Path(quorate.app.django.__file__).with_name("migrations").joinpath("0001_initial.py").read_text("utf-8")
    nodes = ast.parse(source).body
    assert [node.module for node in nodes if isinstance(node, ast.ImportFrom)] == ["__future__", "typing", "django.db"]
    sql = repr([ast.literal_eval(node.value) for node in nodes if isinstance(node, ast.Assign)])
    assert hashlib.sha256(sql.encode()).hexdigest()[:16] == "0874f1b8faff597a", "add a migration instead"
