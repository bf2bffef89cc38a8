"""The tests of a Django project leave its real cluster alone, and get Quorate's tables without migrations."""

import subprocess
import sys

import pytest

import quorate
from app.django.test_project import make_immediate, project
from app.support.django_project import PATIENCE, TWO_SETTINGS

__all__ = ["project"]

MANAGE = "manage.py", "test", "--noinput"
PYTEST = "-m", "pytest", "--ds=mysite.settings"
RUNNERS = {
    "manage.py": (*MANAGE, "shop.isolation"),
    "fork": (*MANAGE, "--parallel=2", "shop.isolation"),
    "spawn": (*MANAGE, "--parallel=2", "shop.isolation"),
    "pytest": (*PYTEST, "shop/isolation.py"),
}
WITHOUT_THE_INSTALLED_APP = """
from django.test import SimpleTestCase
from quorate import ConfigError
from shop.own import echo

class Test(SimpleTestCase):
    def test_enqueue(self):
        self.assertRaisesMessage(ConfigError, "a test of Django", echo.enqueue, "leak")
"""
UNDER_QUORATE_UP = """
import os
from django.conf import settings
from django.test import SimpleTestCase
from quorate import ConfigError
from shop.own import app, echo

class Test(SimpleTestCase):
    def test_enqueue(self):
        echo.enqueue("chosen")
        app.connect()
        if "REAL_URL" in os.environ:
            self.assertRaisesMessage(ConfigError, "a test of Django", app.connect, settings.QUORATE_URL)
        else:
            app.connect(settings.QUORATE_URL)
"""
ROUTER = """
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default" or app_label != "quorate"
DATABASE_ROUTERS = [Router()]
"""


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def run(project, *command):
    with project.start(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as child:
        output = child.communicate(timeout=PATIENCE)[0]
    assert child.returncode == 0, output


def count_rows(url, text):
    with quorate.connect(url) as client:
        return sum(text in row.value for row in client.range(prefix=""))


@pytest.mark.parametrize(
    ("runner", "source"),
    [
        ("manage.py", "environment"),
        ("pytest", "settings"),
        slow("manage.py", "settings"),
        slow("pytest", "environment"),
        slow("fork", "environment"),
        slow("spawn", "settings"),
    ],
)
def test_tests_reach_only_a_cluster_that_they_name(project, url, runner, source):
    real, own = f"{url}-real", f"{url}-own"
    project.configure(f'{TWO_SETTINGS}QUORATE_APP = "shop.own:app"')
    project.environment |= {"REAL_URL": real, "OWN_URL": own}
    if source == "settings":
        project.configure(f"QUORATE_URL = {real!r}")
    else:
        project.environment["QUORATE_URL"] = real
    if runner in ("fork", "spawn"):
        project.configure(f"import multiprocessing; multiprocessing.set_start_method({runner!r}, force=True)")
    run(project, *RUNNERS[runner])
    assert (count_rows(real, b"leak"), count_rows(real, b"chosen"), count_rows(own, b"chosen")) == (0, 2, 6)


def test_project_without_the_installed_app_is_protected_too(project, url):
    project.environment["QUORATE_URL"] = url
    (project.folder / "plain.py").write_text(WITHOUT_THE_INSTALLED_APP)
    run(project, *MANAGE, "plain")


@pytest.mark.parametrize("setting", ["with a namespace", slow("real")])
def test_tests_may_use_the_cluster_that_quorate_up_starts_for_them(project, url, setting):
    project.configure(f'{TWO_SETTINGS}QUORATE_APP = "shop.own:app"')
    project.configure('import os; QUORATE_URL = os.environ.get("REAL_URL", os.environ["QUORATE_URL"] + "/shop")')
    if setting == "real":
        project.environment["REAL_URL"] = url
    (project.folder / "plain.py").write_text(UNDER_QUORATE_UP)
    run(project, "-m", "quorate", "up", "--nodes=1", "--", sys.executable, *MANAGE, "plain")
    assert count_rows(url, b"chosen") == 0


@pytest.mark.parametrize("way", ["MIGRATE", slow("MIGRATION_MODULES"), slow("--no-migrations")])
def test_tables_exist_without_migrations(project, way):
    project.configure(TWO_SETTINGS + ROUTER)
    make_immediate(project)
    if way == "MIGRATE":
        project.configure('for entry in DATABASES.values(): entry.setdefault("TEST", {})["MIGRATE"] = False')
    elif way == "MIGRATION_MODULES":
        project.configure('MIGRATION_MODULES = {"quorate": None}')
    run(project, *((*PYTEST, way, "shop/unmigrated.py") if way.startswith("--") else (*MANAGE, "shop.unmigrated")))
