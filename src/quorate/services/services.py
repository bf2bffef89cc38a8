"""``client.services``: registering, finding and picking instances, in threads and in asyncio."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Literal, final

from quorate.client.keys import Key
from quorate.engine.imports import lazy_import
from quorate.errors import InvalidArgument, Unreachable
from quorate.mapping.follower import Changes, Follower, Row
from quorate.mapping.live import AsyncUpdates, Live, Updates
from quorate.mapping.scripts import Runner, Script, TaskScripts, ThreadScripts
from quorate.recipes.base import lease_of
from quorate.recipes.opening import opening
from quorate.services.checks import check_of
from quorate.services.directory import Directory
from quorate.services.instance import PASSING, SERVICES, Instance, instance_of, prefix_of
from quorate.services.listing import KeyListing
from quorate.services.picking import Picker
from quorate.services.registration import AsyncRegistration, Entry, Registration

if TYPE_CHECKING:
    from quorate.api.client import Client

__all__ = ["AsyncServices", "Services", "Strategy"]

Strategy = Literal["round_robin", "least_outstanding"]
STRATEGIES: Final = ("round_robin", "least_outstanding")


def _catalog_of(client: Any) -> ModuleType | None:
    """Return `quorate.services.catalog` if the client uses Consul's own catalog. Other clients do not import it."""
    if not getattr(getattr(client._core.backend, "service", None), "uses_catalog", False):
        return None
    with lazy_import():
        import quorate.services.catalog

    return quorate.services.catalog


class _Followed:
    """The instances of one service, or of all, as the cluster has them. Followed while they are picked or watched."""

    def __init__(self, client: Any, service: str | None, runner: Runner) -> None:
        self.live: Live[tuple[Instance, ...]] = Live(())
        self.is_used = True
        self._service = service
        self._directory = Directory(service)
        self._pickers: dict[str | None, Picker | None] = {}
        prefix = SERVICES if service is None else prefix_of(service)
        if catalog := _catalog_of(client):
            self.follower = catalog.CatalogFollower(client, service, runner, self)
        else:
            self.follower = Follower(client, prefix.encode(), runner, self)

    def changed(self, changes: Changes, revision: int) -> None:
        self._directory.take(changes)
        self.live.publish(self._directory.all(), revision)
        self._pickers = {}

    def is_needed(self) -> bool:
        was_used, self.is_used = self.is_used, False
        return was_used or bool(self.live.listeners)

    def forked(self) -> None:
        self._pickers = {}  # a thread of the parent may have held the lock of one

    def ended(self) -> None:
        self.live.close()

    def pick(self, strategy: str, key: Key | None, tag: str | None) -> Instance:
        """Pick one of the instances that are well."""
        self.is_used = True
        pickers = self._pickers
        if tag not in pickers:
            found = _selected(self.live.value, tag, include_unavailable=False)
            pickers[tag] = Picker(found) if found else None
        picker = pickers[tag]
        if picker is None:
            raise Unreachable(self._nobody(tag))
        if key is not None:
            return picker.owner(key)
        return picker.next() if strategy == "round_robin" else picker.least()

    def _nobody(self, tag: str | None) -> str:
        wanted = f"{self._service!r}" + ("" if tag is None else f" with the tag {tag!r}")
        known = _selected(self.live.value, tag, include_unavailable=True)
        if not known:
            return f"no instance of the service {wanted} is registered; `quorate services list` shows the services"
        one = known[0]
        return (
            f"none of the {len(known)} instances of the service {wanted} is available: {one} is {one.status}"
            f"{f' ({one.reason})' if one.reason else ''}"
        )


def _selected(instances: Iterable[Instance], tag: str | None, *, include_unavailable: bool) -> list[Instance]:
    return [
        each
        for each in instances
        if (include_unavailable or each.status == PASSING) and (tag is None or tag in each.tags)
    ]


class _Services:
    """What both faces do, as scripts."""

    def __init__(self, client: Any) -> None:
        self._client: Client = client
        self._followed: dict[str | None, _Followed] = {}
        self._entries: list[Entry] = []  # so that a registration lives as long as its client

    def _follow(self, service: str | None, timeout: float | None, runner: Runner) -> Script[_Followed]:
        found = self._followed.get(service)
        if found is None or found.follower.closed:
            new = _Followed(self._client, service, runner)
            yield from new.follower.begin(timeout)
            found = self._followed.get(service)
            if found is None or found.follower.closed:
                found = self._followed[service] = new
            else:  # another thread was faster
                new.follower.close()
        return found

    def _find(
        self, service: str | None, tag: str | None, include_unavailable: bool, timeout: float | None
    ) -> Script[list[Instance]]:
        prefix = SERVICES if service is None else prefix_of(service)
        directory = Directory(service)
        if catalog := _catalog_of(self._client):
            directory.take((yield from catalog.read_rows(self._client, service, timeout)))
        else:
            rows = yield self._client.range(prefix=prefix, timeout=timeout)
            directory.take({row.key[len(prefix.encode()) :]: Row(row.value, row.mod_revision) for row in rows})
        return _selected(directory.all(), tag, include_unavailable=include_unavailable)

    def _entry(self, instance: Instance, check: Any, ttl: float, runner: Runner) -> Entry:
        checks = check if isinstance(check, (list, tuple)) else [] if check is None else [check]
        ttl = lease_of(ttl, "ttl")
        if catalog := _catalog_of(self._client):
            listing = catalog.CatalogListing(self._client, runner, ttl)
        else:
            listing = KeyListing(self._client, instance, ttl)
        entry = Entry(listing, runner, instance, [check_of(each) for each in checks], ttl)
        self._entries = [each for each in self._entries if not each.ended]
        self._entries.append(entry)
        return entry

    def _ready(self, service: str, strategy: str) -> _Followed | None:
        """Return what is already followed, without a request."""
        if strategy not in STRATEGIES:
            raise InvalidArgument(f"invalid strategy {strategy!r}: expected one of {', '.join(STRATEGIES)}")
        found = self._followed.get(service)
        return None if found is None or found.follower.closed else found

    def _end(self) -> None:
        """The client is being closed, which ends the sessions of its registrations."""
        for followed in self._followed.values():
            followed.follower.close()
        for entry in self._entries:
            entry.end()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._client!r}>"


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
        - ``ttl``: seconds without a sign of life of this process after which the instance disappears.
        """
        instance = instance_of(name, address, port, tags, metadata or {}, weight)
        runner = TaskScripts()
        entry = self._entry(instance, check, ttl, runner)
        await runner.run(entry.begin(timeout))
        return AsyncRegistration(entry)

    async def discover(
        self,
        name: str | None = None,
        *,
        tag: str | None = None,
        include_unavailable: bool = False,
        timeout: float | None = None,
    ) -> list[Instance]:
        """Ask the cluster for the instances of a service, or of all services, sorted by address.

        ``tag`` selects those that have it. Instances that fail their checks or are draining are left out unless
        ``include_unavailable`` is true.
        """
        return await TaskScripts().run(self._find(name, tag, include_unavailable, timeout))

    @opening
    async def watch(
        self, name: str | None = None, *, timeout: float | None = None
    ) -> AsyncUpdates[tuple[Instance, ...]]:
        """Return an iterator over the instances of a service, or of all: the current ones, and those after each change.

        It includes instances that are not available; see :attr:`Instance.status`.
        """
        runner = TaskScripts()
        followed = await runner.run(self._follow(name, timeout, runner))
        return AsyncUpdates(followed.live, runner)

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
        found = self._ready(name, strategy)
        if found is None:
            runner = TaskScripts()
            found = await runner.run(self._follow(name, timeout, runner))
        return found.pick(strategy, key, tag)


# Generated from the asyncio classes above by tools/sync_faces.py. Do not edit.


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
        - ``ttl``: seconds without a sign of life of this process after which the instance disappears.
        """
        instance = instance_of(name, address, port, tags, metadata or {}, weight)
        runner = ThreadScripts()
        entry = self._entry(instance, check, ttl, runner)
        runner.run(entry.begin(timeout))
        return Registration(entry)

    def discover(
        self,
        name: str | None = None,
        *,
        tag: str | None = None,
        include_unavailable: bool = False,
        timeout: float | None = None,
    ) -> list[Instance]:
        """Ask the cluster for the instances of a service, or of all services, sorted by address.

        ``tag`` selects those that have it. Instances that fail their checks or are draining are left out unless
        ``include_unavailable`` is true.
        """
        return ThreadScripts().run(self._find(name, tag, include_unavailable, timeout))

    def watch(self, name: str | None = None, *, timeout: float | None = None) -> Updates[tuple[Instance, ...]]:
        """Return an iterator over the instances of a service, or of all: the current ones, and those after each change.

        It includes instances that are not available; see :attr:`Instance.status`.
        """
        runner = ThreadScripts()
        followed = runner.run(self._follow(name, timeout, runner))
        return Updates(followed.live, runner)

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
        found = self._ready(name, strategy)
        if found is None:
            runner = ThreadScripts()
            found = runner.run(self._follow(name, timeout, runner))
        return found.pick(strategy, key, tag)
