"""Tests in a process that has the URL of a real cluster. tests/app/django/test_isolation.py runs them."""
# ruff: noqa: PT009, PT027

import asyncio
import os
from unittest import mock

from django.conf import settings
from django.core.management import CommandError, call_command
from django.tasks import exceptions
from django.test import SimpleTestCase, TransactionTestCase, override_settings

from quorate import ConfigError
from quorate.app.django import url
from quorate.testing import run_app_sync

from . import tasks
from .own import app, echo

OWN_URL = os.environ["OWN_URL"]
at_import = app.connect_sync(os.environ["REAL_URL"]).open()
handle = echo.at("at import")


async def enter(running):
    async with running:
        pass


def connect_and_start(target):
    with app.connect_sync(target) as running:
        running.call(echo.start("leak"))


def connect_and_enqueue(target, text="leak"):
    with app.connect_sync(target):
        echo.enqueue(text)


WAYS = {
    "enqueue": lambda: echo.enqueue("leak"),
    "aenqueue": lambda: asyncio.run(echo.aenqueue("leak")),
    "enqueue_many": lambda: echo.enqueue_many([["leak"]]),
    "connection of the import": lambda: at_import.call(echo.start("leak")),
    "handle of the import": lambda: asyncio.run(handle.start("leak")),
    "connect_sync and start": lambda: connect_and_start(url()),
    "connect_sync and enqueue": lambda: connect_and_enqueue(url()),
    "configured URL": lambda: connect_and_start(getattr(settings, "QUORATE_URL", None)),
    "connect": lambda: asyncio.run(enter(app.connect(getattr(settings, "QUORATE_URL", None)))),
    "run": lambda: asyncio.run(enter(app.run(url()))),
    "command": lambda: call_command("quorate", "put", "leak", "leak"),
    "worker": lambda: call_command("quorate_worker"),
    "supervisor": lambda: call_command("quorate_worker", url=OWN_URL, workers=2),
}


class Refused(TransactionTestCase):
    def test_real_cluster_is_refused(self):
        for name, way in WAYS.items():
            with self.assertRaisesRegex((ConfigError, CommandError), "a test of Django", msg=name):
                way()

    def test_results_are_not_looked_up_in_the_real_cluster(self):
        self.assertEqual(tasks.add.get_result(tasks.add.enqueue(1).id).status, "READY")
        self.assertRaises(exceptions.TaskResultDoesNotExist, tasks.add.get_result, f"default-{30 * '0'}")


class Allowed(SimpleTestCase):
    def test_worker_of_the_test_gets_the_tasks(self):
        with run_app_sync(app) as rig, app.connect_sync(url()):
            id = echo.enqueue("in the rig")
            rig.settle()

            async def read():
                return await echo.at(id).result()

            self.assertEqual(rig.call(read()), "in the rig")

    def test_test_may_name_a_cluster(self):
        connect_and_enqueue(OWN_URL, "chosen")
        with mock.patch.dict(os.environ, QUORATE_URL=OWN_URL):
            echo.enqueue("chosen")
            connect_and_enqueue(None, "chosen")
        with override_settings(QUORATE_URL=OWN_URL), override_settings(INSTALLED_APPS=settings.INSTALLED_APPS):
            echo.enqueue("chosen")
            call_command("quorate", "put", "setting", "chosen")
        call_command("quorate", "put", "option", "chosen", "--url", OWN_URL)

    def test_test_may_ask_for_the_real_cluster(self):
        connect_and_enqueue(os.environ["REAL_URL"], "chosen")
        with override_settings(QUORATE_URL_IN_TESTS=True):
            echo.enqueue("chosen")
