"""In a subinterpreter of the kind that mod_wsgi creates, a remote client works and a node raises an error."""

import subprocess
import sys

import pytest

from api.faces import shared_node, url_of

pytest.importorskip("_testcapi")  # the only way to Py_NewInterpreter() that all versions of Python have

CLIENT = """
import quorate, sys
with quorate.connect(URL) as client:
    client.put("key", b"value")
    with client.watch("key") as watch, client.lock("name") as lock:
        client.put("key", b"fenced", if_fence=("name", lock.token))
        print(watch.next(60).value.decode(), flush=True)
"""
NODE = """
import quorate
try:
    quorate.local()
except quorate.ConfigError as error:
    print(error, flush=True)
"""


def run_in_subinterpreter(program):
    command = [sys.executable, "-c", f"import _testcapi; assert _testcapi.run_in_subinterp({program!r}) == 0"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


@pytest.mark.parametrize(
    "end", ["", "other = quorate.connect(URL).lock('held'); other.acquire()"], ids=["closed", "open"]
)
def test_remote_client_works_in_a_subinterpreter(end):
    with shared_node(None) as node:
        assert run_in_subinterpreter(f"URL = {url_of(node)!r}{CLIENT}{end}") == "fenced\n"


def test_node_in_a_subinterpreter_raises_an_error_with_advice():
    assert "WSGIApplicationGroup" in run_in_subinterpreter(NODE)
