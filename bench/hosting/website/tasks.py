"""The task of the Django project."""

from peers.queues.common import note
from quorate.app.django.task_api import base


@base.task
def counted(cents: int) -> None:
    note(cents)
