"""``functools.cached_property`` without the lock that it has before Python 3.12.

All instances of a class share that lock. If another thread held it during a fork, the child would wait forever.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

__all__ = ["cached_property"]

if TYPE_CHECKING:
    from functools import cached_property
else:

    def cached_property(function: Callable[[Any], Any]) -> Any:
        """Return a property that keeps its value. Several threads may compute that value at once."""
        descriptor = functools.cached_property(function)
        descriptor.lock = contextlib.nullcontext()
        return descriptor
