"""The settings of the Django project."""

import os
from urllib.parse import urlsplit

from peers.queues.common import DATABASE

_url = urlsplit(os.environ[DATABASE])

INSTALLED_APPS = ["quorate.app.django", "hosting.website"]
TASKS = {"default": {"BACKEND": "quorate.app.django.Backend"}}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql", "HOST": _url.hostname, "PORT": _url.port, "NAME": _url.path[1:],
        "USER": _url.username, "PASSWORD": _url.password,
    }
}  # fmt: skip
