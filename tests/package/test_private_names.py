"""If another library renames a private name, Quorate goes on without it, or fails at once with a clear error."""

import subprocess
import sys

import pytest
from kazoo.client import KazooClient

from quorate import ConfigError
from quorate.backends.zookeeper.connection import SessionConnection

RENAMED_IN_DJANGO = """
import inspect, sys
from django.conf import settings
from django.core import mail
from django.test import utils
from quorate.app.common.django_tests import add_real_url, is_refused

source = inspect.getsource(utils).replace(sys.argv[1], "renamed")
del utils._TestState
exec(source, vars(utils))
settings.configure()
url = add_real_url("quorate://127.0.0.1:1")
assert not is_refused(url)
utils.setup_test_environment()
assert is_refused(url)
utils.teardown_test_environment()
assert not is_refused(url)
mail.outbox = []  # as with the backend "locmem" in a program that is not a test
assert not is_refused(url) or sys.argv[1] == "_TestState"
"""


@pytest.mark.parametrize("name", ["_TestState", "saved_data"])
def test_django_tests_stay_away_from_real_workers(name):
    assert subprocess.run([sys.executable, "-c", RENAMED_IN_DJANGO, name], check=False).returncode == 0


def test_missing_name_of_asyncio_fails_the_import():
    program = "import asyncio; del asyncio.Handle._args; from quorate.app import App"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "ImportError: quorate.app needs _args of asyncio" in result.stderr


def test_missing_name_of_kazoo_fails_before_connecting(monkeypatch):
    monkeypatch.delattr("kazoo.protocol.connection.ConnectionHandler._read_watch_event")
    with pytest.raises(ConfigError, match="needs _read_watch_event, which this kazoo lacks: pip install"):
        SessionConnection(KazooClient("127.0.0.1:1"), 10, print, "")
