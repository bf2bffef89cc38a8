"""A model of the outbox table. It exists only so that Django's ``flush`` empties the table between tests."""

from __future__ import annotations

from django.db import models

__all__ = ["WaitingRow"]


class WaitingRow(models.Model):  # type: ignore[misc]
    """A row of the outbox. docs/internals/formats.md describes the columns."""

    number = models.BigAutoField(primary_key=True)
    id = models.BigIntegerField()
    app = models.TextField()
    component = models.TextField()
    receiver = models.BinaryField()
    method = models.TextField()
    sent_at = models.FloatField()
    format = models.IntegerField()
    message = models.BinaryField()

    class Meta:
        db_table = "quorate_outbox"
        default_permissions = ()
