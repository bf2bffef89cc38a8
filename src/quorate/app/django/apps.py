"""The Django app that a project lists in ``INSTALLED_APPS``."""

from __future__ import annotations

import importlib

from django.apps import AppConfig
from django.core import checks
from django.db.models.signals import post_migrate

from quorate.app.django.atomic import store_in_transaction
from quorate.app.django.connections import register_real_settings
from quorate.app.django.project import check_project, find_url_for_enqueue
from quorate.app.django.unmigrated import complete_tables
from quorate.app.tasks.intake.enqueuing import transaction_hooks, url_finders

__all__ = ["QuorateConfig"]


class QuorateConfig(AppConfig):  # type: ignore[misc]
    """Provides the migrations of Quorate's tables, and the commands ``quorate_worker`` and ``quorate``."""

    name = "quorate.app.django"
    label = "quorate"

    def ready(self) -> None:
        """Tell ``enqueue`` the project's URL and transactions, and register Quorate's checks and those of Django.

        Django registers its checks of task backends only when its task API is imported, so this method imports it.
        """
        register_real_settings()
        post_migrate.connect(complete_tables, sender=self)
        url_finders.add(find_url_for_enqueue)
        transaction_hooks.add(store_in_transaction)
        checks.register(check_project)
        importlib.import_module("django.tasks.checks")
