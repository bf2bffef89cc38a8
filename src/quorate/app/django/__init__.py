"""Quorate in a Django project: a backend for Django's tasks, and access to Django's databases for your own apps.

::

    INSTALLED_APPS += ["quorate.app.django"]
    TASKS = {"default": {"BACKEND": "quorate.app.django.Backend"}}
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

try:
    import django as _django
except ImportError as error:
    raise ImportError("quorate.app.django needs Django: pip install django") from error

from quorate.app.django.connections import database, url

if TYPE_CHECKING:
    from quorate.app.django.backend import Backend as Backend

__all__ = ["database", "url"]


def __getattr__(name: str) -> Any:
    if name != "Backend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from quorate.app.django.backend import Backend  # only this needs Django's task API

    return Backend


del _django
