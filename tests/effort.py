"""The number of attempts of tests with random input.

A normal run makes a fifth of them. ``QUORATE_HYPOTHESIS=long`` makes all, as `nox -s slow` does.
"""

from __future__ import annotations

import os

__all__ = ["effort"]


def effort(count: int) -> int:
    """Return the number of examples or seeds to try. ``count`` is the number in a long run."""
    return count if os.environ.get("QUORATE_HYPOTHESIS") == "long" else max(count // 5, 5)
