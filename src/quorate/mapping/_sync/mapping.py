"""Classes for threads. Generated from mapping/mapping.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from types import TracebackType
from typing import Any, final

from quorate.client.keys import Key
from quorate.mapping._sync.live import Updates
from quorate.mapping.mapping import LiveMappingView, _Settings
from quorate.mapping.spawner import ThreadSpawner
from quorate.recipes.context import RecipeContext, ThreadRunner

__all__ = ["LiveMapping"]


@final
class LiveMapping[T](LiveMappingView[T]):
    """Settings that follow the cluster. A context manager, made by :meth:`Client.mapping`.

    ``value`` has the current settings without a request. A mapping without a type is also a read-only
    dictionary. While the cluster cannot be reached, it keeps the last settings.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     revisions = client.put_many({"config/rate": b"100", "config/debug": b"true"})
    ...     with client.mapping("config/") as settings:
    ...         settings["rate"], settings.value
    (100, {'debug': True, 'rate': 100})
    """

    __slots__ = ()
    _runner: ThreadRunner

    @classmethod
    def open(
        cls, context: RecipeContext, runner: ThreadRunner, prefix: Key, type: Any, timeout: float | None
    ) -> LiveMapping[Any]:
        """Read the settings, and follow them. Raises ConfigError that names each invalid value."""
        settings: _Settings[Any] = _Settings(context, prefix, type, ThreadSpawner(runner))
        runner.run(settings.follower.start(timeout))
        return LiveMapping(settings, runner)

    def wait_for(self, revision: int, *, timeout: float | None = None) -> None:
        """Wait until the settings have the write with this revision, and all before it.

        If that write is invalid, it is then in :attr:`errors`. Raises RequestTimeout after ``timeout`` seconds, or the
        client's own timeout.
        """
        self._runner.run(self._settings.wait_for(revision, timeout))

    def watch(self) -> Updates[T]:
        """Return an iterator over the current settings and each later version."""
        return Updates(self._live, self._runner, self)

    def close(self) -> None:
        """Stop following the cluster. The last settings stay usable. A second call does nothing."""
        self._settings.follower.close()

    def __enter__(self) -> LiveMapping[T]:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
