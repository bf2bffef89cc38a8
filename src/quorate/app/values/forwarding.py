"""Preserves the flags of secrets in a step's result that arrives encoded, from a child process or an SQL transaction.

The worker decodes such a result for the middleware, and then encodes it again. A secret under ``Any`` is plain data by
then, so only the first encoding shows where the secret is.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from quorate.app.values.flags import copy_flags

__all__ = ["forwarded_result", "with_forwarded_flags"]

forwarded_result: Final = ContextVar("quorate.app forwarded result", default=b"")
"""The first encoding of the current attempt's result."""


def with_forwarded_flags(encode: Callable[[Any], bytes]) -> Callable[[Any], bytes]:
    """Return an encoder of results that adds the flags of :data:`forwarded_result`."""
    return lambda result: copy_flags(encode(result), forwarded_result.get())
