"""Decides which values of a mapping are in effect. Does no I/O.

An invalid value is held back, and its key keeps the last good value. The other writes of the same transaction are held
back too, so that related values change together. The next write to the invalid key releases them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from quorate.errors import ConfigError
from quorate.mapping.follower import Changes
from quorate.mapping.shapes import Shape
from quorate.mapping.versions import DELETED

__all__ = ["SettingsTable"]


INTERNAL_PREFIX: Final = b".quorate/"
"""Keys of recipes, which a mapping of a whole namespace does not show."""


class SettingsTable[T]:
    """The settings in effect (``value``), and the errors of those that are held back (``errors``, by key)."""

    value: T

    def __init__(self, prefix: str, shape: Shape) -> None:
        self.errors: dict[str, ConfigError] = {}
        self._prefix = prefix
        self._shape = shape
        self._is_new = True
        self._pending: dict[str, tuple[int, Any]] = {}  # (revision, decoded value, DELETED or error) by key

    def apply(self, changes: Changes) -> None:
        """Apply changes. The first call raises ConfigError for an invalid value: there is no good one to keep."""
        for name, (value, revision) in changes.items():
            if name and (self._prefix or not name.startswith(INTERNAL_PREFIX)):
                key = name.decode(errors="backslashreplace")
                is_folder = key.endswith("/") and not value  # Consul's web interface writes such a key
                self._pending[key] = (revision, DELETED if value is None or is_folder else self._decode(key, value))
        self.errors = {
            self._prefix + key: outcome
            for key, (_, outcome) in self._pending.items()
            if isinstance(outcome, ConfigError)
        }
        if self._is_new and self.errors:
            raise ConfigError("; ".join(map(str, self.errors.values())))
        blocked = {revision for revision, outcome in self._pending.values() if isinstance(outcome, ConfigError)}
        ready = {key: change for key, change in self._pending.items() if change[0] not in blocked}
        try:
            self._commit(ready)
        except ConfigError:
            if self._is_new:
                raise
            self._commit_each(ready)
        self._is_new = False

    def _decode(self, key: str, value: bytes) -> Any:
        try:
            return self._shape.decode(self._prefix, key, value)
        except ConfigError as error:
            return error
        except Exception as error:  # one value must not end the updates; the message may quote a secret
            return ConfigError(f"reading the setting {self._prefix}{key} raised {type(error).__name__}; correct it")

    def _commit(self, changes: Mapping[str, tuple[int, Any]]) -> None:
        """Put changes into effect. Raises ConfigError if the settings object cannot be built with them."""
        try:
            self.value = self._shape.change(self._prefix, {key: outcome for key, (_, outcome) in changes.items()})
        except ConfigError:
            raise
        except Exception as error:  # from a __post_init__ of the program, for example
            raise ConfigError(
                f"the settings {self._prefix} cannot be used: their class raised {error!r}; correct the last change"
            ) from error
        for key in changes:
            del self._pending[key]

    def _commit_each(self, changes: Mapping[str, tuple[int, Any]]) -> None:
        """Apply transactions one by one, and hold back invalid ones, such as the deletion of a required key."""
        for revision in sorted({revision for revision, _ in changes.values()}):
            transaction = {key: change for key, change in changes.items() if change[0] == revision}
            try:
                self._commit(transaction)
            except ConfigError as error:
                self.errors.update(dict.fromkeys([self._prefix + key for key in transaction], error))
