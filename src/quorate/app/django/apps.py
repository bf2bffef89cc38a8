"""The entry of ``INSTALLED_APPS``."""

from __future__ import annotations

import contextlib
import importlib

from django.apps import AppConfig
from django.core import checks

from quorate.app.django.project import check_project

__all__ = ["QuorateConfig"]


class QuorateConfig(AppConfig):  # type: ignore[misc]
    """Has the migrations of Quorate's tables, and the command ``quorate_worker``."""

    name = "quorate.app.django"
    label = "quorate"

    def ready(self) -> None:
        """Register the checks. Django has those of the task backends only once its task API is imported."""
        checks.register(check_project)
        with contextlib.suppress(ImportError):  # check_project() reports that if the settings have TASKS
            importlib.import_module("quorate.app.django.task_api")
