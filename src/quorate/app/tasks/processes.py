"""The error for a dead child process.

The class has to stay in this module, because the stored results of Django's tasks refer to it by its import path.
"""

from quorate.app.model.retry import mark_retried

__all__ = ["ProcessDied"]


class ProcessDied(Exception):
    """The child process has ended during an attempt."""

    returncode: int | None = None

    def __init__(self, text: str) -> None:
        super().__init__(text)
        mark_retried(self, True)  # the task's code has not raised it, so ``Retry(on=)`` does not apply
