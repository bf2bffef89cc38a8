"""The error that user code sees for a call that could not have finished in time."""

from __future__ import annotations

from typing import final

from quorate import errors

__all__ = ["Overloaded"]


@final
class Overloaded(errors.Overloaded, errors.RequestTimeout):
    """The call has not run. It is also a RequestTimeout, which Quorate 0.2 raised for it at its deadline.

    Only the caller's last step raises this class. Everywhere else, the error is a plain ``errors.Overloaded`` with
    ``_is_too_late``, so that nothing takes it for a call that may have happened. The name is the same for
    ``CallFailed.type``.
    """

    _is_too_late = True
