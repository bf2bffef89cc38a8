"""An app that uses the ORM, but does not declare its database."""

from django.contrib.auth.models import Group
from django.db import connection

import quorate.app as q

app = q.App("bare")


def finds_open_connection() -> bool:
    is_open = connection.connection is not None
    Group.objects.count()
    return is_open


@app.task(retry=q.Retry(attempts=1))
def in_thread() -> bool:
    return finds_open_connection()


@app.task(process=True, retry=q.Retry(attempts=1))
def in_child() -> bool:
    return finds_open_connection()
