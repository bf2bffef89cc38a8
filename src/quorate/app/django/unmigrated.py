"""Completes Quorate's tables in a database that is created without migrations, as those of tests often are.

Django then creates only the table of the model, which is the outbox without its indexes.
"""

from __future__ import annotations

import importlib
from typing import Any

from django.db import connections, router
from django.db.migrations.loader import MigrationLoader

from quorate.app.database import tables

__all__ = ["complete_tables"]


def complete_tables(app_config: Any, using: str, **_: object) -> None:
    """Create the missing table and indexes. This receives ``post_migrate``, which ``flush`` sends too."""
    connection, (migrations, _is_explicit) = connections[using], MigrationLoader.migrations_module(app_config.label)
    if migrations is not None or connection.vendor not in ("postgresql", "sqlite"):
        return
    is_allowed = router.allow_migrate_model(using, app_config.get_model("WaitingRow"))
    if not is_allowed or tables.COLUMNS.keys() - connection.introspection.table_names() != {"quorate_marks"}:
        return
    with connection.cursor() as cursor:
        for statement in tables.statements(connection.vendor):
            cursor.execute(statement)
        if connection.vendor == "postgresql":  # the statements above do not change the existing outbox's privileges
            cursor.execute(importlib.import_module("quorate.app.django.migrations.0001_initial").REVOKE)
