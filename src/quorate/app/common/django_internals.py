"""The private names of Django and its asgiref that Quorate uses. Does not import them.

If a name is missing, each function falls back to the answer that does no harm.
"""

from __future__ import annotations

import sys
from typing import Any

__all__ = ["is_django_test", "is_in_test_case", "may_have_thread"]


def is_django_test() -> bool:
    """Return whether Django's test runner or pytest-django has set this process up."""
    if (utils := sys.modules.get("django.test.utils")) is None:
        return False
    state = getattr(utils, "_TestState", None)
    if hasattr(state, "saved_data"):
        return True
    # The only public sign is mail.outbox. It does not suffice, because the backend "locmem" also creates it in a
    # program that is not a test. So it counts unless Django's state is known to be empty.
    if not hasattr(sys.modules.get("django.core.mail"), "outbox"):
        return False
    return state is None or any(not name.startswith("__") for name in dir(state))


def is_in_test_case(connection: Any) -> bool:
    """Return whether a connection is in the transaction of a ``TestCase``. In doubt, any transaction counts."""
    blocks = getattr(connection, "atomic_blocks", [None])
    return bool(connection.in_atomic_block) and any(getattr(block, "_from_testcase", True) for block in blocks)


def may_have_thread(executor: object) -> bool:
    """Return False if asgiref's executor has certainly not started its thread."""
    return bool(getattr(executor, "_threads", True))
