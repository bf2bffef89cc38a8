"""Keeps the tests of a Django project away from its real workers, as Django keeps them away from its real database.

A URL is *real* if the process was configured with it before its tests began. A test may use any other URL, and may use
a real URL only by passing it explicitly. A project need not install ``quorate.app.django``, so this module is not a
part of that package, and never imports Django.
"""

from __future__ import annotations

import functools
import os
import sys
import traceback
from typing import Final

from quorate._switches import check_switch
from quorate.app.common.django_internals import is_django_test
from quorate.client.urls import COMMAND_URL_VARIABLE, VARIABLE, parse_url
from quorate.errors import ConfigError

__all__ = [
    "add_real_url",
    "environment_url",
    "inherited_url",
    "is_django_test",
    "is_refused",
    "refuse_real_url",
    "register_environment_url",
]  # fmt: skip

_OPT_OUT_SETTING: Final = "QUORATE_URL_IN_TESTS"

_real_urls: Final[dict[str, str]] = {}
"""Maps each real URL to the string object that the settings and ``quorate.app.django.url()`` return for it.

Comparing with ``is`` then tells ``app.connect(url())`` in a view from a test that spells out the same URL.
"""


def add_real_url(url: str) -> str:
    """Register a URL of the project's configuration as real, and return its string object in ``_real_urls``."""
    return url if not url or _is_url_of_quorate_up(url) else _real_urls.setdefault(url, url)


def _is_url_of_quorate_up(url: str) -> bool:
    """Return whether a URL points to the cluster of ``quorate up -- COMMAND``, ignoring namespace and options."""
    if not (started := os.environ.get(COMMAND_URL_VARIABLE)):
        return False
    try:
        addresses = {address.replace("localhost:", "127.0.0.1:") for address in parse_url(url).addresses}
        return not addresses.isdisjoint(parse_url(started).addresses)
    except ConfigError:  # the URL is not a URL of Quorate's nodes
        return False


@functools.cache
def register_environment_url() -> None:
    """Register QUORATE_URL as a real URL. Only the first call has an effect, because tests may replace the variable."""
    add_real_url(environment_url())


def environment_url() -> str:
    """Return QUORATE_URL from the environment, or an empty string."""
    url = os.environ.get(VARIABLE, "")
    return _real_urls.get(url, url)


def inherited_url(target: object) -> str:
    """Return the URL that a connection's target inherits from the project, or "" if a test has chosen the target."""
    if not isinstance(target, str):
        return environment_url() if target is None else ""
    return target if not is_django_test() or _real_urls.get(target) is target or _is_importing() else ""


def _is_importing() -> bool:
    """Return whether a module is being imported. ``manage.py test`` imports most of a project after its set-up."""
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") == "importlib._bootstrap" for frame, _ in frames)


def is_refused(url: str) -> bool:
    """Return whether a URL from :func:`inherited_url` must not be used now."""
    return url in _real_urls and is_django_test() and not _allows_real_urls()


def _allows_real_urls() -> bool:
    setting = getattr(sys.modules["django.conf"].settings, _OPT_OUT_SETTING, False)
    check_switch(_OPT_OUT_SETTING, setting, ConfigError)
    return bool(setting)


def refuse_real_url(url: str) -> None:
    """Raise ConfigError if a URL from :func:`inherited_url` must not be used now."""
    if is_refused(url):
        raise ConfigError(
            "a test of Django cannot use the project's URL, because it leads to the real workers: use "
            "quorate.testing.run_app_sync(app) or run_inline(app). If that URL is meant for tests, add the setting "
            f"{_OPT_OUT_SETTING} = True"
        )
