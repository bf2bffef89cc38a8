"""PostgreSQL's routines are replaced while programs of an earlier release use them, with a synchronous standby."""

import contextlib
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from earlier import release
from polling import until
from postgres import noting_app
from postgres.conftest import synchronous
from postgres.setups import role_of
from postgres.standbys import hold_up, patient_url, stopped
from postgres.test_shared_commits import count_rows
from quorate.backends.postgres.schema import ROUTINES_VERSION
from recipes.waiting import ThreadCall

__all__ = ["synchronous"]

pytestmark = pytest.mark.slow


@contextlib.contextmanager
def program(url, *arguments):
    with subprocess.Popen(
        arguments, cwd=Path(noting_app.__file__).parent, env=os.environ | {"QUORATE_URL": url}, stdin=subprocess.PIPE,
        stdout=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(("old_python", "old_version"), [release("e1bbf8d9", 5)])
def test_routines_are_replaced_under_enqueuers_and_a_worker_of_the_earlier_release(
    synchronous, old_python, old_version
):
    primary, url = synchronous.primary, patient_url(synchronous)
    schema, role, sent = role_of(url), role_of(primary.limited_url()), []

    def enqueue(process):
        sent.append(id := f"task-{len(sent)}\n")
        print(id, end="", file=process.stdin, flush=True)
        assert process.stdout.readline() == id

    def version():
        return json.loads(primary.sql(f"CALL {schema}.quorate_kv_attach(NULL, '{schema}', 0)"))["routines"]

    with contextlib.ExitStack() as stack:
        run = (old_python, "-m", "quorate", "app", "run", "noting_app:app", "--listen=127.0.0.1:0")
        worker = stack.enter_context(program(url, *run))
        enqueue(owner := stack.enter_context(program(url, old_python, "noting_app.py")))
        primary.sql(
            f"GRANT USAGE ON SCHEMA {schema} TO {role}",
            f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {schema} TO {role}",
            f"GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {schema} TO {role}",
            f"REVOKE EXECUTE ON ALL ROUTINES IN SCHEMA {schema} FROM PUBLIC",
        )
        guest_url = url.replace(f"//{schema}:", f"//{role}:")
        enqueue(old := stack.enter_context(program(guest_url, old_python, "noting_app.py")))
        enqueue(new := stack.enter_context(program(guest_url, sys.executable, "noting_app.py")))
        assert version() == old_version
        upgrade = ThreadCall(partial(count_rows, url))
        while upgrade.waits:
            enqueue(old)
        until(lambda: not count_rows(url))
        with stopped(synchronous.standby):
            calls = hold_up(synchronous, url, [partial(enqueue, process) for process in (owner, old, new)])
        for call in calls:
            call.result()
        enqueue(stack.enter_context(program(url, old_python, "noting_app.py")))
        assert version() == ROUTINES_VERSION
        attempts = (line for line in worker.stdout if line.startswith("task-"))
        assert sorted(next(attempts) for _ in sent) == sorted(sent)
