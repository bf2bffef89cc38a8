"""Classes for threads. Generated from recipes/inspection.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from quorate.recipes.context import ThreadRunner
from quorate.recipes.inspection import (
    Claim,
    _claims,
    force_release,
)
from quorate.recipes.options import PermitOptions

__all__ = ["Inspection"]


class Inspection:
    """The methods for operators that every handle of a permit has."""

    _options: PermitOptions
    _runner: ThreadRunner

    def holders(self, *, timeout: float | None = None) -> list[Claim]:
        """Ask the cluster who holds it, with label, token and time."""
        return self._runner.run(_claims(self._options, False, timeout))

    def waiters(self, *, timeout: float | None = None) -> list[Claim]:
        """Ask the cluster who waits, in order. Holders and waiters together are limited to the first 100."""
        return self._runner.run(_claims(self._options, True, timeout))

    def force_release(self, reason: str, token: int | None = None, *, timeout: float | None = None) -> int:
        """Take it from its holders, who get the ``reason`` with LockLost. For operators.

        With ``token`` only that grant is taken. Return how many holders lost it. Raises Rejected if there is no holder.
        """
        return self._runner.run(force_release(self._options, reason, token, timeout))
