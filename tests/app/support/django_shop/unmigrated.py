"""Tests in databases without migrations. tests/app/django/test_isolation.py runs them."""
# ruff: noqa: PT009

from django.core.management import call_command
from django.db import connection, connections
from django.test import TransactionTestCase

from quorate.app.database import tables
from quorate.app.django.models import WaitingRow
from quorate.testing import run_app_sync

from . import flows


class Unmigrated(TransactionTestCase):
    databases = "__all__"

    def test_transactional_step_runs_again_after_a_flush(self):
        for _ in range(2):
            run = flows.shop.send_sync(connection, flows.Checkout.at("1").start, "vase")
            with run_app_sync(flows.app) as rig:
                self.assertEqual(rig.call(run.result(timeout=60)), 1)
            self.assertEqual(WaitingRow.objects.filter(component="queue-default").count(), 1)
            call_command("flush", interactive=False)

    def test_tables_have_their_indexes_and_follow_the_router(self):
        with connection.cursor() as cursor:
            indexes = connection.introspection.get_constraints(cursor, "quorate_outbox")
        self.assertLessEqual(tables.INDEXES.keys(), indexes.keys())
        self.assertFalse(tables.COLUMNS.keys() & connections["second"].introspection.table_names())
