"""Lets ``enqueue`` and ``get_result`` wait for the end of an outage if a task or step calls them.

They use Django's connection, and workers that even a child process may ask. See ``calling/outage_wait.py``.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from django.db import InterfaceError, OperationalError

from quorate.app.calling.outage_wait import begin_blocking_wait
from quorate.app.common.transient import is_transient
from quorate.app.database.errors import may_be_disconnect
from quorate.app.database.standby import Unconfirmed
from quorate.errors import QuorateError

__all__ = ["wait_for_database", "wait_for_workers"]


def wait_for_database[T](connection: Any, request: Callable[[], T]) -> T:
    """Return the result of a request on Django's ``connection``. In an attempt, connect again until that succeeds.

    A transaction ends with its connection, so a request inside of one is never repeated.
    """
    is_in_transaction = connection.in_atomic_block or not (
        connection.settings_dict["AUTOCOMMIT"] if connection.connection is None else connection.autocommit
    )
    if is_in_transaction or connection.vendor != "postgresql" or (wait := begin_blocking_wait()) is None:
        return request()
    while True:
        try:
            return request()
        except (InterfaceError, OperationalError) as error:
            if not (may_be_disconnect(error) and wait.seconds_left):
                raise
            connection.close()
        except Unconfirmed:
            if not wait.seconds_left:
                raise
        time.sleep(wait.next_pause())


def wait_for_workers[T](request: Callable[[], T], lacks_workers: Callable[[], bool]) -> T:
    """Return the result of a read. In an attempt, repeat it, unless it has failed only because no worker runs."""
    if (wait := begin_blocking_wait()) is None:
        return request()
    is_outage = False
    while True:
        began = time.monotonic()
        try:
            return request()
        except QuorateError as error:
            is_outage = is_outage or not lacks_workers()  # after an outage, all workers may be missing for a moment
            if not (is_transient(error) and is_outage and wait.seconds_left > time.monotonic() - began):
                raise
        time.sleep(wait.next_pause())
