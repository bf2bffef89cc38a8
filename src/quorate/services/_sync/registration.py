"""Classes for threads. Generated from services/registration.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, final

from quorate.recipes.blocks import ThreadBlock
from quorate.recipes.context import ThreadRunner
from quorate.services.registration import Registrar, RegistrationView

__all__ = ["Registration"]


@final
class Registration(RegistrationView, ThreadBlock):
    """An instance of a service that this process has registered. A context manager that removes it at the end."""

    __slots__ = ("_runner",)

    def __init__(self, registrar: Registrar, runner: ThreadRunner) -> None:
        super().__init__(registrar)
        self._runner = runner

    def drain(self, pause: float = 0.0, *, timeout: float | None = None) -> None:
        """Stop clients from picking this instance, then wait ``pause`` seconds so that running requests can end."""
        self._runner.run(self._registrar.drain(pause, timeout))

    def update(
        self,
        *,
        tags: Iterable[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        weight: float | None = None,
        timeout: float | None = None,
    ) -> None:
        """Change the tags, the metadata or the weight."""
        self._runner.run(self._registrar.update(tags, metadata, weight, timeout))

    def close(self, *, timeout: float | None = None) -> None:
        """Remove the instance. A second call does nothing."""
        self._runner.run(self._registrar.close(timeout))

    def _end(self, error: BaseException | None) -> None:
        self.close()

    def _abandon(self) -> None:
        self._registrar.abandon()
