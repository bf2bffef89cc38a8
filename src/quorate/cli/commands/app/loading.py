"""Imports the app that ``MODULE:APP`` names."""

from __future__ import annotations

import importlib
import os
import re
import sys
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from quorate.app import App
from quorate.errors import ConfigError

__all__ = ["load"]

_SETTINGS: Final = "DJANGO_SETTINGS_MODULE"


class _NoSettings(ConfigError):
    """The app needs Django, and nothing names the project's settings."""


def load(target: str) -> App:
    """Import ``MODULE:APP``, as uvicorn does: the current directory comes first on the path.

    Raise ConfigError if there is no such module or app. An error inside the module is printed with its traceback.
    """
    module_name, _, attributes = target.partition(":")
    if "" in module_name.split(".") or not attributes or "/" in module_name or module_name.endswith(".py"):
        raise ConfigError(f"invalid app {target!r}: expected MODULE:APP, such as shop:app for `app` in shop.py")
    try:
        directory = os.getcwd()
    except FileNotFoundError:
        directory = "the deleted working directory"
    else:
        if "" not in sys.path and directory not in sys.path:
            sys.path.insert(0, directory)
    try:
        module = _import(module_name)
    except _NoSettings:
        raise
    except ImportError as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{module_name}.".startswith(f"{error.name}."):
            raise ConfigError(
                f"module {module_name!r} not found in {directory} or among the installed packages; run this in "
                "the directory of your program"
            ) from None
        raise _import_failed(module_name) from error
    except Exception as error:
        raise _import_failed(module_name) from error
    app: Any = module
    for name in attributes.split("."):
        if not hasattr(app, name):
            apps = [name for name, value in vars(module).items() if isinstance(value, App)]
            raise ConfigError(
                f"{module_name} has no attribute {attributes!r}; its apps are: {', '.join(apps) or 'none'}"
            )
        app = getattr(app, name)
    if not isinstance(app, App):
        raise ConfigError(f"{target} is not an app but of type {type(app).__name__}; name a quorate.app.App")
    return app


def _import(name: str) -> ModuleType:
    """Import a module. If it needs Django and does not set Django up by itself, do that first."""
    try:
        return importlib.import_module(name)
    except Exception as error:
        django = sys.modules.get("django.core.exceptions")
        if django is None or not isinstance(error, (django.AppRegistryNotReady, django.ImproperlyConfigured)):
            raise
    if not (os.environ.get(_SETTINGS) or importlib.import_module("django.conf").settings.configured):
        script = Path("manage.py").read_bytes() if Path("manage.py").is_file() else b""
        if not (match := re.search(rb"""DJANGO_SETTINGS_MODULE["']\s*,\s*["']([\w.]+)["']""", script)):
            raise _NoSettings(f"{name} needs Django: set {_SETTINGS}, or run this in the directory of manage.py")
        os.environ[_SETTINGS] = match[1].decode()
    importlib.import_module("django").setup()
    return importlib.import_module(name)


def _import_failed(module_name: str) -> ConfigError:
    traceback.print_exc()
    return ConfigError(f"cannot import {module_name}; correct the error above")
