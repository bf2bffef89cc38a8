"""``client.services``: the public class that registers, finds and picks instances."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from types import ModuleType
from typing import Any, Final, Literal, final

from quorate._process.fork_delay import lazy_import
from quorate._switches import check_switch
from quorate.client.flow import Flow
from quorate.client.keys import Key
from quorate.errors import InvalidArgument, QuorateError, Unreachable
from quorate.mapping.follower import Changes, PrefixFollower, read_prefix
from quorate.mapping.live import AsyncUpdates, Live
from quorate.mapping.spawner import Spawner, TaskSpawner
from quorate.mapping.versions import is_same
from quorate.recipes.context import RecipeContext, TaskRunner
from quorate.recipes.opening import opening
from quorate.recipes.options import lease_of
from quorate.services.checks import check_of
from quorate.services.directory import Directory
from quorate.services.instance import PASSING, SERVICES, Instance, instance_of, prefix_of
from quorate.services.listing import KeyListing
from quorate.services.picking import Picker
from quorate.services.registration import AsyncRegistration, Registrar

__all__ = ["AsyncServices", "Strategy"]

Strategy = Literal["round_robin", "least_outstanding"]
STRATEGIES: Final = ("round_robin", "least_outstanding")


def _catalog_of(context: RecipeContext) -> ModuleType | None:
    """Return `quorate.services.catalog` if the client uses Consul's own catalog. Other clients do not import it."""
    if not getattr(getattr(context.backend, "service", None), "uses_catalog", False):
        return None
    with lazy_import():
        import quorate.services.catalog

    return quorate.services.catalog


class _ServiceCache:
    """A local copy of the instances of one service, or of all. It stays current while it is in use."""

    def __init__(self, context: RecipeContext, service: str | None, spawner: Spawner) -> None:
        self.live: Live[tuple[Instance, ...]] = Live(())
        self.is_used = True
        self._service = service
        self._directory = Directory(service)
        self._pickers: dict[str | None, Picker] = {}
        prefix = SERVICES if service is None else prefix_of(service)
        if catalog := _catalog_of(context):
            self.follower = catalog.CatalogFollower(context, service, spawner, self)
        else:
            self.follower = PrefixFollower(context, prefix.encode(), spawner, self)

    def apply(self, changes: Changes, revision: int) -> None:
        self._directory.apply(changes)
        if not is_same(self.live.value, instances := self._directory.all()):
            self.live.publish(instances)
        self._pickers = {}

    def is_needed(self) -> bool:
        was_used, self.is_used = self.is_used, False
        return was_used or bool(self.live.listeners)

    def on_fork(self) -> None:
        self._pickers = {}  # so that the children do not all pick in the same order

    def on_close(self) -> None:
        self.live.close()

    def pick(self, strategy: str, key: Key | None, tag: str | None) -> Instance:
        """Pick a healthy instance."""
        self.is_used = True
        pickers = self._pickers
        if (picker := pickers.get(tag)) is None:
            if not (healthy := _selected(self.live.value, tag, include_unavailable=False)):
                raise Unreachable(self._describe_shortage(tag))
            picker = pickers[tag] = Picker(healthy)
        if key is not None:
            return picker.owner(key)
        return picker.next() if strategy == "round_robin" else picker.least_outstanding()

    def _describe_shortage(self, tag: str | None) -> str:
        wanted = f"{self._service!r}" + ("" if tag is None else f" with the tag {tag!r}")
        known = _selected(self.live.value, tag, include_unavailable=True)
        if not known:
            return f"no instance of the service {wanted} is registered; `quorate services list` shows the services"
        first = known[0]
        return (
            f"none of the {len(known)} instances of the service {wanted} is available: {first} is {first.status}"
            f"{f' ({first.reason})' if first.reason else ''}"
        )


def _selected(instances: Iterable[Instance], tag: str | None, *, include_unavailable: bool) -> list[Instance]:
    return [
        instance
        for instance in instances
        if (include_unavailable or instance.status == PASSING) and (tag is None or tag in instance.tags)
    ]


class _Services:
    """The logic of `Services` for threads and for asyncio, as flows."""

    def __init__(self, context: RecipeContext, spawner: Spawner) -> None:
        self._context = context
        self._spawner = spawner
        self._caches: dict[str | None, _ServiceCache] = {}
        self._registrars: list[Registrar] = []  # so that a registration lives as long as its client

    @property
    def age(self) -> float:
        """Seconds since a leader confirmed the oldest copy that :meth:`pick` and :meth:`watch` use; 0 if there is none.

        Above 10, the cluster cannot be reached.
        """
        now, followers = time.monotonic(), [cache.follower for cache in list(self._caches.values())]
        return max((now - follower.confirmed_at for follower in followers if not follower.closed), default=0.0)

    def _follow(self, service: str | None, timeout: float | None) -> Flow[_ServiceCache]:
        cache = self._caches.get(service)
        if cache is None or cache.follower.closed:
            new = _ServiceCache(self._context, service, self._spawner)
            yield from new.follower.start(timeout)
            cache = self._caches.get(service)
            if cache is None or cache.follower.closed:
                cache = self._caches[service] = new
            else:  # another thread was faster
                new.follower.close()
        return cache

    def _find(
        self, service: str | None, tag: str | None, include_unavailable: bool, timeout: float | None
    ) -> Flow[list[Instance]]:
        prefix = SERVICES if service is None else prefix_of(service)
        directory = Directory(service)
        if catalog := _catalog_of(self._context):
            directory.apply((yield from catalog.read_rows(self._context, service, timeout)))
        else:
            rows, _ = yield from read_prefix(self._context, prefix.encode(), timeout)
            directory.apply(rows)
        return _selected(directory.all(), tag, include_unavailable=include_unavailable)

    def _new_registrar(self, instance: Instance, check: Any, ttl: float) -> Registrar:
        checks = check if isinstance(check, (list, tuple)) else [] if check is None else [check]
        ttl = lease_of(ttl, "ttl")
        if catalog := _catalog_of(self._context):
            listing = catalog.CatalogListing(self._context, self._spawner, ttl)
        else:
            listing = KeyListing(self._context, instance, ttl)
        return Registrar(listing, self._spawner, instance, list(map(check_of, checks)), ttl)

    def _add_registrar(self, registrar: Registrar) -> None:
        self._registrars = [other for other in self._registrars if not other.ended]
        self._registrars.append(registrar)

    def _cache_for_pick(self, service: str, strategy: str) -> _ServiceCache | None:
        """Validate the strategy, and return the service's local copy if there is one."""
        if strategy not in STRATEGIES:
            raise InvalidArgument(f"invalid strategy {strategy!r}: expected one of {', '.join(STRATEGIES)}")
        cache = self._caches.get(service)
        return None if cache is None or cache.follower.closed else cache

    def _end(self) -> None:
        """Stop all jobs. The client is being closed, which ends the sessions of its registrations."""
        for cache in self._caches.values():
            cache.follower.close()
        for registrar in self._registrars:
            registrar.end()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of <{self._context!r}>>"


@final
class AsyncServices(_Services):
    """The services of a cluster, made by :attr:`Client.services`.

    >>> import quorate.aio
    >>> async with quorate.aio.local() as client:
    ...     async with client.services.register("api", "127.0.0.1", 8000, tags=["v2"]):
    ...         instance = await client.services.pick("api")
    ...         f"http://{instance}/", instance.tags
    ...     await client.services.discover("api")
    ('http://127.0.0.1:8000/', ('v2',))
    []
    """

    def __init__(self, context: RecipeContext, runner: TaskRunner) -> None:
        super().__init__(context, TaskSpawner(runner))
        self._runner = runner

    @opening
    async def register(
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
    ) -> AsyncRegistration:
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
            await self._runner.run(registrar.start(timeout))
            return AsyncRegistration(registrar, self._runner)
        except QuorateError:
            raise
        except BaseException:  # an interruption, perhaps after the end of the flow
            registrar.abandon()
            raise

    async def discover(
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
        return await self._runner.run(self._find(name, tag, include_unavailable, timeout))

    @opening
    async def watch(
        self, name: str | None = None, *, timeout: float | None = None
    ) -> AsyncUpdates[tuple[Instance, ...]]:
        """Return an iterator over the instances of a service, or of all: the current ones, and those after each change.

        It includes instances that are not available; see :attr:`Instance.status`.
        """
        cache = await self._runner.run(self._follow(name, timeout))
        return AsyncUpdates(cache.live, self._runner)

    async def pick(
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
            cache = await self._runner.run(self._follow(name, timeout))
        return cache.pick(strategy, key, tag)
