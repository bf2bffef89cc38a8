"""Makes ``enqueue`` of a Quorate task a part of Django's open transaction, or refuses it there."""

from __future__ import annotations

from typing import Any

from django.db import connections

from quorate.app.tasks.intake.enqueuing import Enqueuer
from quorate.app.tasks.intake.writing import Rows
from quorate.errors import ConfigError

__all__ = ["store_in_transaction"]


def store_in_transaction(enqueuer: Enqueuer, rows: Rows) -> bool:
    """Insert rows into the outbox if this thread has a transaction, and return whether they are stored.

    Raises ConfigError if the app has not declared that transaction's database.
    """
    aliases = [connection.alias for connection in connections.all(initialized_only=True) if _may_roll_back(connection)]
    if not aliases:
        return False
    if (alias := next((alias for alias in aliases if alias in enqueuer.outboxes), None)) is None:
        option = "" if aliases[0] == "default" else f', "{aliases[0]}"'
        raise ConfigError(
            f"cannot enqueue {rows[0].task} inside atomic(), because it would run even after a rollback: call "
            f"quorate.app.django.database(app{option}) where the app {enqueuer.app} is declared, or enqueue it in "
            "transaction.on_commit()"
        )
    if enqueuer.substitute is not None:  # a test records or runs the task
        return False
    enqueuer.outboxes[alias](connections[alias], rows)
    return True


def _may_roll_back(connection: Any) -> bool:
    """Return whether the program has a transaction. The one around a ``TestCase`` does not count."""
    if connection.in_atomic_block:
        return not all(block._from_testcase for block in connection.atomic_blocks)
    return connection.connection is not None and not connection.autocommit
