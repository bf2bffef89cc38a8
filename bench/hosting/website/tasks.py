"""The task of the Django project."""

from django.tasks import base

from peers.queues.common import note


@base.task  # type: ignore[untyped-decorator]
def counted(cents: int) -> None:
    note(cents)
