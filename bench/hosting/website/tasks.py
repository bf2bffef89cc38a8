"""The task of the Django project."""

from peers.queues.common import note
from quorate.app.django.task_api import base


@base.task  # type: ignore[untyped-decorator]
def counted(cents: int) -> None:
    note(cents)
