"""Classes for threads. Generated from services/services.py by tools/sync_faces.py. Do not edit."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, final

from quorate._switches import check_switch
from quorate.client.keys import Key
from quorate.errors import QuorateError
from quorate.mapping._sync.live import Updates
from quorate.mapping.spawner import ThreadSpawner
from quorate.recipes.context import RecipeContext, ThreadRunner
from quorate.services._sync.registration import Registration
from quorate.services.instance import Instance, instance_of
from quorate.services.services import Strategy, _Services

__all__ = ["Services"]


@final
class Services(_Services):
    """The services of a cluster, made by :attr:`Client.services`.

    >>> import quorate
    >>> with quorate.local() as client:
    ...     with client.services.register("api", "127.0.0.1", 8000, tags=["v2"]):
    ...         instance = client.services.pick("api")
    ...         f"http://{instance}/", instance.tags
    ...     client.services.discover("api")
    ('http://127.0.0.1:8000/', ('v2',))
    []
    """

    def __init__(self, context: RecipeContext, runner: ThreadRunner) -> None:
        super().__init__(context, ThreadSpawner(runner))
        self._runner = runner

    def register(
        self,
        name: str,
        address: str,
        port: int | str,
        *,
        tags: Iterable[str] = (),
        metadata: Mapping[str, Any] | None = None,
        weight: float = 1.0,
        check: Any = None,
        ttl: float = 10.0,
        timeout: float | None = None,
    ) -> Registration:
        """Register an instance of the service ``name`` until it is closed or this process ends.

        - ``address``, ``port``: where others reach it. Several processes may register the same address: it disappears
          with the last of them.
        - ``check``: a function, a :class:`~quorate.services.Check` or a list of them. The instance is available while
          all of them pass.
        - ``ttl``: seconds without a heartbeat after which the instance disappears.
        """
        instance = instance_of(name, address, port, tags, metadata or {}, weight)
        registrar = self._new_registrar(instance, check, ttl)
        try:
            self._add_registrar(registrar)
            self._runner.run(registrar.start(timeout))
            return Registration(registrar, self._runner)
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            registrar.abandon()
            raise

    def discover(
        self,
        name: str | None = None,
        *,
        tag: str | None = None,
        include_unavailable: bool = False,
        timeout: float | None = None,
    ) -> list[Instance]:
        """Ask the cluster for the instances of a service, or of all services, sorted by address.

        ``tag`` selects the instances with that tag. Instances that fail their checks or are draining are left out
        unless ``include_unavailable`` is true.
        """
        check_switch("include_unavailable", include_unavailable)
        return self._runner.run(self._find(name, tag, include_unavailable, timeout))

    def watch(self, name: str | None = None, *, timeout: float | None = None) -> Updates[tuple[Instance, ...]]:
        """Return an iterator over the instances of a service, or of all: the current ones, and those after each change.

        It includes instances that are not available; see :attr:`Instance.status`.
        """
        cache = self._runner.run(self._follow(name, timeout))
        return Updates(cache.live, self._runner)

    def pick(
        self,
        name: str,
        *,
        strategy: Strategy = "round_robin",
        key: Key | None = None,
        tag: str | None = None,
        timeout: float | None = None,
    ) -> Instance:
        """Return one available instance. Only the first call for a service asks the cluster.

        - ``strategy``: "round_robin" by weight, or "least_outstanding": the instance with the fewest ``with`` blocks of
          this process, as in ``with services.pick("api", strategy="least_outstanding") as instance:``.
        - ``key``: pick the owner of this key by consistent hashing instead.

        Raises Unreachable if no instance is available.
        """
        cache = self._cache_for_pick(name, strategy)
        if cache is None:
            cache = self._runner.run(self._follow(name, timeout))
        return cache.pick(strategy, key, tag)
