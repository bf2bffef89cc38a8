"""NoSuchRun and RunEnded on their way to a caller."""

import pytest

import quorate
import quorate.app as q
from quorate.app.core.records.failures import decode_error, encode_error


@pytest.mark.parametrize("cls", [q.NoSuchRun, q.RunEnded, quorate.InvalidArgument])
def test_error_keeps_its_class_and_older_callers_read_invalid_argument(cls):
    failure = encode_error(1, cls("text"))
    assert failure.error == "InvalidArgument"
    error = decode_error(failure)
    assert (type(error), str(error)) == (getattr(quorate, cls.__name__), "text")
