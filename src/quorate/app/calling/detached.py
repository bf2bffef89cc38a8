"""References that are created before the app runs in this process. Each call looks up the app running by then."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator
from typing import Any, Final, Literal, final

from quorate.app.calling.reference import Reference, reference_class
from quorate.app.core.records.slots import Slot
from quorate.app.model.definition import Definition
from quorate.app.model.methods import Method

__all__ = ["DetachedCaller"]


@final
class DetachedCaller:
    """Stands in for the caller and the runtime of a reference that is made while the app is not running.

    ``missing`` is the default for ``result(missing=)`` of the run handles that use this caller.
    """

    def __init__(self, missing: Literal["raise", "wait"] = "raise") -> None:
        self.missing: Final = missing
        self._class_of = functools.cache(reference_class)

    def reference(
        self, definition: Definition, key: bytes, slot: Slot, timeout: float, idempotency_key: str | None = None
    ) -> Reference:
        """Return a reference whose calls go through this caller."""
        return self._class_of(definition)(definition, self, key, slot, timeout, idempotency_key)

    def call(self, reference: Reference, method: Method, arguments: Any, named: Any) -> Any:
        """Call a method. Raises ConfigError if the app does not run in this process."""
        attached = _attach(reference)
        return attached.caller.call(attached, method, arguments, named)

    def stream(self, reference: Reference, method: Method, arguments: Any, named: Any) -> AsyncIterator[Any]:
        """Like :meth:`call`, but for a stream."""
        attached = _attach(reference)
        return attached.caller.stream(attached, method, arguments, named)


def _attach(reference: Reference) -> Reference:
    """Return a copy of the reference that is bound to the running app."""
    definition = reference.definition
    runtime = definition.runtime()
    attached: Reference = runtime.reference(
        definition, reference.key, reference.slot, reference.timeout, reference.idempotency_key
    )
    return attached
