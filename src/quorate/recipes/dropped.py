"""The warning for everything that ends because its handle was garbage-collected."""

from __future__ import annotations

import logging
from typing import Final

from quorate.recipes.context import RecipeContext

__all__ = ["warn_dropped"]

NAMES_MAX: Final = 10_000
"""Names that are remembered. A program that drops more gets its warnings again."""

_log = logging.getLogger("quorate.recipes")
_warned: Final[set[tuple[bytes, str]]] = set()


def warn_dropped(context: RecipeContext, subject: str) -> None:
    """Log once that ``subject`` has ended with its handle. Finalizers call this."""
    name = context.prefix, subject
    if name in _warned or context.backend.background.ends:  # a closed client has released everything
        return
    if len(_warned) >= NAMES_MAX:
        _warned.clear()
    _warned.add(name)
    _log.warning(
        "%s was released because its handle was garbage-collected; keep it in a variable, or use `with`", subject
    )
