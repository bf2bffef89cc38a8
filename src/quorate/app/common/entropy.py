"""Random numbers and ids, from ``os.urandom``.

``os.urandom`` is looked up at each use, so that a simulation can replace it. The module ``random`` is not used: its
generator belongs to the user, and a fork would copy its state.
"""

from __future__ import annotations

import os

__all__ = ["random_bits", "random_fraction", "random_id"]


def random_id(size: int) -> str:
    """Return ``size`` random bytes as hexadecimal digits."""
    return os.urandom(size).hex()


def random_bits(count: int) -> int:
    """Return a number below ``2 ** count``, for a count of at most 64."""
    return int.from_bytes(os.urandom(8), "little") >> (64 - count)


def random_fraction() -> float:
    """Return a number from 0 up to but not including 1."""
    return random_bits(53) / (1 << 53)
