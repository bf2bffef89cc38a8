"""The limiter and the cache in a program that gevent has patched, where greenlets share their requests and loads."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import pytest

from api.faces import url_of

PROGRAM = """
import warnings; warnings.filterwarnings("ignore", "The global interpreter lock .*gevent")  # gevent needs the GIL
from gevent import monkey; monkey.patch_all()
import sys
import gevent
import quorate

def all_of(count, call):
    return [greenlet.get() for greenlet in [gevent.spawn(call) for _ in range(count)]]

def load(key):
    gevent.sleep(0.01)
    return object()

with quorate.connect(sys.argv[1], timeout=60) as whole:
    client = whole.namespace("gevent/")
    limiter = client.limiter("api", rate=1, per=86400, burst=300)
    print(sum(all_of(20, lambda: sum(bool(limiter.hit("anna")) for _ in range(20)))))
    users = client.cache("users", load, lease=30)
    while not users.stats().is_leased:
        users.get(0)
    before = set(all_of(20, lambda: users.get(7)))
    all_of(5, lambda: client.cache("users", load).invalidate(7))
    print(len(before), users.get(7) in before)
"""


@pytest.mark.native
def test_greenlets_share_a_bucket_and_a_load(one_node: Any) -> None:
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, url_of(one_node)], capture_output=True, text=True, timeout=100
    )
    assert (result.stdout, result.stderr) == ("300\n1 False\n", "")
