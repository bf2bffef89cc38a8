"""The base class of Quorate's management commands."""

from __future__ import annotations

from django.core.management.base import BaseCommand

__all__ = ["ProcessAwareCommand"]


class ProcessAwareCommand(BaseCommand):  # type: ignore[misc]
    """A command that knows whether it owns its process, or is a guest of a program that uses ``call_command()``."""

    owns_process = False

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command for ``manage.py``."""
        self.owns_process = True
        super().run_from_argv(argv)
