"""A task stays inside its transaction, and inside its site."""

import subprocess

import pytest

from app.django.test_project import make_immediate
from app.support.django_project import PATIENCE, TWO_SETTINGS, new_project

APPS = """
import quorate.app as q
import quorate.app.django

app, bare = q.App("orders"), q.App("bare")
quorate.app.django.database(app)
shipped = []

@app.task
def ship(order: int) -> None:
    shipped.append(order)

@bare.task
def mail(order: int) -> None:
    pass
"""
TESTS = """
import contextlib
from django.db import transaction
from django.test import TestCase, TransactionTestCase
from orders import app, bare, mail, ship, shipped
from quorate import ConfigError
from quorate.testing import capture, run_app_sync

class WithWorker(TransactionTestCase):
    def test_task_runs_if_and_only_if_its_transaction_commits(self):
        with run_app_sync(app) as rig:
            with contextlib.suppress(KeyError), transaction.atomic():
                ship.enqueue(1)
                ship.enqueue_many([(2,), (3,)])
                raise KeyError
            with transaction.atomic():
                id = ship.enqueue(4)
                ship.enqueue_many([(5,)])
                ship.at("later", after=3600).enqueue(6)
            ship.enqueue(7)
            rig.settle()
            self.assertEqual(sorted(shipped), [4, 5, 7])
            self.assertEqual(rig.call(ship.at(id).status()).status, "completed")
            rig.advance(3601)
            self.assertEqual(shipped[-1], 6)

    def test_manual_transaction_counts_too(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with capture(bare), self.assertRaises(ConfigError):
            mail.enqueue(1)

class WithoutWorker(TestCase):
    def test_app_without_a_database_refuses(self):
        with capture(bare), self.captureOnCommitCallbacks(execute=True):
            mail.enqueue(1)
            with transaction.atomic(), self.assertRaisesRegex(ConfigError, "django.database.app.*on_commit"):
                transaction.on_commit(lambda: mail.enqueue(2))
                mail.enqueue(3)
"""


@pytest.fixture
def project():
    with new_project() as project:
        (project.folder / "orders.py").write_text(APPS, encoding="utf-8")
        project.configure(TWO_SETTINGS)
        make_immediate(project)
        yield project


def test_enqueue_is_part_of_atomic(project):
    project.configure('QUORATE_APP = "orders:app"')
    (project.folder / "test_orders.py").write_text(TESTS, encoding="utf-8")
    assert "Ran 3 tests" in project.manage("test", "test_orders")


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["", 'TASKS, QUORATE_APP = {}, "orders:bare"'])
def test_second_site_with_the_same_url_is_refused(project, url, settings):
    project.configure(f'{settings}\nimport os\nDATABASES["default"]["NAME"] = BASE_DIR / os.environ["SITE"]')
    for name in ("second", "first"):
        project.environment |= {"SITE": name, "QUORATE_URL": url}
        project.manage("migrate")
    with project.worker(stderr=subprocess.PIPE, text=True) as worker:
        assert any("worker started" in line for line in worker.stderr)
        project.environment["SITE"] = "second"
        with project.start("manage.py", "quorate_worker", stderr=subprocess.PIPE, text=True) as second:
            assert "If this is another site" in second.communicate(timeout=PATIENCE)[1]
            assert second.returncode == 2
