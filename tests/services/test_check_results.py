"""Which results of a function fail its check."""

from typing import Any

import pytest

import quorate
from polling import until


class Response:
    """Like a response of `requests`, or a boolean of NumPy."""

    def __init__(self, is_ok: Any) -> None:
        self.is_ok = is_ok

    def __bool__(self) -> bool:
        return self.is_ok


def test_false_object_fails(threads: quorate.Client) -> None:
    results = [Response(True)]
    check = quorate.services.CallCheck(lambda: results[-1], interval=0.01, timeout=60)
    with threads.services.register("api", "127.0.0.1", 8000, check=check) as registration:
        until(lambda: registration.instance.status == "passing")
        results.append(Response(False))
        until(lambda: registration.instance.reason == "the check returned a false Response")
        until(lambda: not threads.services.discover("api"))


@pytest.mark.parametrize("result", [None, 0, [], b"", Response("no truth value")])
def test_result_that_is_no_verdict_passes(threads: quorate.Client, result: Any) -> None:
    with threads.services.register("api", "127.0.0.1", 8000, check=lambda: result):
        until(lambda: threads.services.discover("api"))
