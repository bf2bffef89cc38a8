"""A project finds its mistakes without a worker: in ``manage.py check``, and in tests that capture tasks."""

from app.support.django_project import TWO_SETTINGS, new_project

TASKS = """
from django.contrib.auth.models import User
import quorate.app as q
from django.tasks import base

app = q.App("ported")

@base.task(takes_context=True)
def label(context, name: str, tags: list[str] = None): ...

@app.task
def greet(name: str, user: User = None): ...

@app.sharded
class Cart(q.Component[str]):
    @q.call
    def add(self, buyer: User): ...

@app.sharded
class Shelf(q.Component[str]):
    @q.call
    def fill(self, books: "list of ids"): ...

@app.workflow
class Flow(q.Workflow[int, None]):
    @q.step
    def pay(self, payer: "q.Missing"): ...
    async def run(self, input): ...
"""
TESTS = """
from django.core import checks
from django.db import transaction
from django.test import TestCase
from quorate import ConfigError
from quorate.testing import capture
from shop.tasks import app, greet, label

class Test(TestCase):
    def test_check(self):
        names = [one.msg.split()[0].partition("(")[0] for one in checks.run_checks() if one.id == "quorate.W005"]
        self.assertCountEqual(names, ["greet.start", "Cart.add", "Shelf", "Flow.pay"])

    def test_on_commit(self):
        with capture(app) as tasks, self.captureOnCommitCallbacks(execute=True):
            transaction.on_commit(lambda: greet.enqueue("Anna"))
            self.assertEqual(tasks, [])
        self.assertEqual(tasks[0].arguments, {"name": "Anna", "user": None})

    def test_backend(self):
        with capture(label.get_backend().app) as tasks, self.assertNumQueries(0):
            result = label.using(priority=3).enqueue("Anna")
            result.refresh()
            self.assertRaises(TypeError, label.enqueue, object())
        [task] = tasks
        self.assertEqual((task.task, task.name, task.id), (label, "shop.tasks.label", result.id))
        self.assertEqual((task.arguments, task.options), ({"name": "Anna", "tags": None}, {"priority": 3}))

    def test_text_does_not_allow_the_real_url(self):
        with self.settings(QUORATE_URL_IN_TESTS="False"):
            self.assertRaisesMessage(ConfigError, "True or False", greet.enqueue, "Anna")
"""


def test_project_checks_annotations_and_captures_tasks():
    with new_project() as project:
        project.configure(TWO_SETTINGS)
        project.configure('QUORATE_APP = "shop.tasks:app"\nQUORATE_URL = f"unix:{BASE_DIR}/none"')
        (project.folder / "shop/tasks.py").write_text(TASKS, encoding="utf-8")
        (project.folder / "shop/tests.py").write_text(TESTS, encoding="utf-8")
        assert "Ran 4 tests" in project.manage("test", "shop.tests")
