"""The files of docs/guide/django.md make a project whose tests pass, with nothing else."""

from pathlib import Path

from app.support.django_project import new_project
from package.pages import blocks

GUIDE = Path(__file__).parents[3] / "docs/guide/django.md"
PERIODIC_TEST = """
from datetime import timedelta

from django.contrib.sessions.models import Session
from django.test import TransactionTestCase
from django.utils import timezone

from quorate.testing import run_app_sync

from .tests import app, default_task_backend


class PeriodicTest(TransactionTestCase):
    def test_job_enqueues_the_task(self):
        Session.objects.create(session_key="old", expire_date=timezone.now())
        with run_app_sync(app) as rig:
            rig.advance(timedelta(days=2))
        self.assertTrue(Session.objects.exists())
        with run_app_sync(default_task_backend.app):
            self.assertFalse(Session.objects.exists())
"""


def test_shop_of_the_guide_passes_its_tests():
    with new_project() as project:
        for path in project.folder.glob("shop/[a-z]*.py"):
            path.unlink()
        for block in blocks(GUIDE.read_text(encoding="utf-8")):
            if block.mark.startswith("file: "):
                text = block.text
                with (project.folder / block.mark.removeprefix("file: ")).open("a", encoding="utf-8") as file:
                    file.write(f"\n{text}")
        (project.folder / "shop/test_periodic.py").write_text(PERIODIC_TEST, encoding="utf-8")
        project.manage("makemigrations", "shop")
        output = project.manage("test", "--noinput")
    assert "Ran 3 tests" in output
    assert "identified no issues" in output
