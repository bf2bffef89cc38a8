"""``Index``: finds the keys of a component by their values."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, Protocol, final

import msgspec

from quorate._switches import check_switch
from quorate.app.model.component import Component
from quorate.app.model.context import Runtime
from quorate.app.model.listing import Listing
from quorate.app.model.search import PAGE_ROWS, Count, Find, Hit, KeyPage, ListKeys, Page, Query
from quorate.app.values.hidden import conceal_error
from quorate.app.values.terms import Scalar, Term, encode_part
from quorate.errors import ConfigError, InvalidArgument
from quorate.values.annotations import name_of

__all__ = ["BoundIndex", "Index", "Matches", "check_limit", "indexes_of", "list_keys"]


NAME_BYTES_MAX: Final = 100


class Searchable(Protocol):
    """The parts of a component's :class:`Definition` that a search uses."""

    @property
    def name(self) -> str: ...
    @property
    def key_type(self) -> Any: ...
    @property
    def indexes(self) -> dict[str, Index[Any]]: ...
    def runtime(self) -> Runtime: ...
    def decode_key(self, data: bytes) -> Any: ...
    def decode_state(self, schema: int, data: msgspec.Raw, type: Any) -> Any: ...


@final
class Index[V]:
    """An index over the values of a sharded component: ``by_customer = q.Index(Record, lambda order: order.customer)``.

    ``function`` maps a value of ``type`` to a scalar, to a tuple of scalars, or to None for a key that is left out. It
    must depend on the value alone. If it raises, the write is refused. If its code changes, the index is rebuilt while
    the app runs. Increase ``version`` to rebuild it after any other change, such as one in a library.

    Raises ConfigError for an invalid function or version.
    """

    def __init__(self, type: type[V], function: Callable[[V], Term], *, version: int = 1) -> None:
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise ConfigError(f"invalid function {function!r} of an index: expected a plain function of the value")
        if isinstance(version, bool) or not isinstance(version, int) or not 1 <= version < 1 << 31:
            raise ConfigError(f"invalid version={version!r} of an index: expected a positive integer")
        self.type: Final = type
        self.function: Final = function
        self.version: Final = version

    def __get__[K](self, instance: object, owner: type[Component[K]]) -> BoundIndex[K, V]:
        return BoundIndex(owner, self)

    def __repr__(self) -> str:
        return f"<Index of {name_of(self.type)}, version {self.version}>"


@final
class BoundIndex[K, V]:
    """An index of one component, such as ``Order.by_customer``. Any process of the app may search it."""

    def __init__(self, cls: type[Component[K]], index: Index[V]) -> None:
        self._cls = cls
        self._index = index

    def find(
        self,
        *first_parts: Scalar,
        since: Scalar | None = None,
        before: Scalar | None = None,
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Matches[K, V]:
        """Return the matching keys with their committed values: ``async for key, order in index.find("anna")``.

        * ``first_parts``: the values that the first parts of the function's result must have.
        * ``since``, ``before``: bounds of the next part, so that ``since <= part < before``.
        * ``reverse``: begin with the last match. Matches are ordered by result and then by the bytes of the key.
        * ``limit``: the highest number of matches.
        * ``cursor``: the ``cursor`` of an earlier search, which this one continues.

        Raises InvalidArgument. The iteration raises IndexNotReady while the index is not complete, and InvalidArgument
        for a condition whose type or position does not fit the rows that meet the earlier ones.
        """
        check_switch("reverse", reverse)
        check_limit(limit)
        definition, query = self._query(first_parts, since, before, bool(reverse))
        return Matches(definition, self._index.type, query if cursor is None else query.resume(cursor), limit)

    async def count(self, *first_parts: Scalar, since: Scalar | None = None, before: Scalar | None = None) -> int:
        """Return the number of keys that :meth:`find` would yield for ``first_parts``, ``since`` and ``before``.

        Raises InvalidArgument for an invalid condition, and IndexNotReady while the index is not complete.
        """
        definition, query = self._query(first_parts, since, before, False)
        count: int = await definition.runtime().search(Count(query), int)
        return count

    def _query(self, parts: tuple[Any, ...], since: Any, before: Any, reverse: bool) -> tuple[Searchable, Query]:
        definition = _definition_of(self._cls)
        name = next((name for name, index in definition.indexes.items() if index is self._index), None)
        if name is None:
            raise ConfigError(f"this index was added to {definition.name} too late: declare it in the class's body")
        try:
            encoded = [encode_part(part) for part in parts]
            low, high = (b"" if bound is None else encode_part(bound) for bound in (since, before))
        except ValueError as error:
            raise InvalidArgument(f"invalid condition for {definition.name}.{name}: {error}") from None
        return definition, Query.of((definition.name, name, self._index.version), encoded, low, high, reverse)

    def __repr__(self) -> str:
        return f"<{self._cls.__name__}: {repr(self._index)[1:]}"


@final
class Matches[K, V](Listing[tuple[K, V]]):
    """The result of ``find()``: keys with their values. Use ``async for``, or ``for`` in a plain ``def`` method."""

    def __init__(self, definition: Searchable, type: type[V], query: Query, limit: int | None) -> None:
        self._definition = definition
        self._type = type
        self._query = query
        self._left = limit
        self._page_rows = PAGE_ROWS // 4
        self._hits: deque[Hit] = deque()
        self._last: Hit | None = None
        self._unread: Query | None = query

    @property
    def cursor(self) -> str:
        """A string that lets ``find(cursor=)`` continue after the last match so far, even in another process."""
        last = self._last
        return (self._query if last is None else self._query.after(last.term + last.key)).to_cursor()

    async def aclose(self) -> None:
        """End the iteration early. Dropping the iterator does the same."""
        self._hits.clear()
        self._unread = None

    async def __anext__(self) -> tuple[K, V]:
        definition = self._definition
        while not self._hits:
            if self._unread is None or self._left == 0:
                raise StopAsyncIteration
            limit = self._page_rows if self._left is None else min(self._left, self._page_rows)
            page: Page = await definition.runtime().search(Find(self._unread, limit), Page)
            self._query = msgspec.structs.replace(self._query, build=page.build)
            self._unread = None if page.last is None else self._query.after(page.last)
            self._hits.extend(page.hits)
            self._page_rows = min(2 * len(page.hits) + 1, PAGE_ROWS)  # a worker cuts a page of large values short
        hit = self._last = self._hits.popleft()
        if self._left is not None:
            self._left -= 1
        key = _decode_key(definition, hit.key)
        try:
            return key, definition.decode_state(hit.schema, hit.value, self._type)
        except msgspec.DecodeError as error:
            conceal_error(error, hit.value)
            raise InvalidArgument(
                f"the stored state of {definition.name} {key!r} does not fit {name_of(self._type)}: {error}; run the "
                "workers' version of the program in this process"
            ) from None

    def __repr__(self) -> str:
        return f"<Matches in {self._query.component}.{self._query.index}>"


def check_limit(limit: int | None) -> None:
    """Raise InvalidArgument unless ``limit`` is None or a non-negative integer."""
    if limit is not None and (isinstance(limit, bool) or not isinstance(limit, int) or limit < 0):
        raise InvalidArgument(f"invalid limit={limit!r}: expected a number of matches, or None for all")


def indexes_of(cls: type) -> dict[str, Index[Any]]:
    """Return the indexes of a class and its bases, by name. Raises ConfigError."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    indexes = dict(sorted((name, member) for name, member in members.items() if isinstance(member, Index)))
    for name in indexes:
        if not name.isidentifier() or len(name.encode()) > NAME_BYTES_MAX:
            raise ConfigError(f"invalid name {name!r} of an index: use an identifier of at most {NAME_BYTES_MAX} bytes")
    return indexes


def list_keys[K](cls: type[Component[K]], prefix: str | bytes) -> Listing[K]:
    """Return the keys of a component that have a value or map items; see ``App.keys``."""
    definition = _definition_of(cls)
    if definition.key_type is type(None):
        raise InvalidArgument(f"{definition.name} has one activation and no keys: pass a sharded component")
    prefix_type = definition.key_type if definition.key_type in (str, bytes) else ()
    if not isinstance(prefix, (str, bytes)) or (prefix and not isinstance(prefix, prefix_type)):
        raise InvalidArgument(
            f"invalid prefix={prefix!r} for {definition.name}: only str and bytes keys have prefixes, of their own type"
        )
    return Listing(_keys(definition, prefix.encode(errors="surrogatepass") if isinstance(prefix, str) else prefix))


async def _keys(definition: Searchable, prefix: bytes) -> AsyncIterator[Any]:
    page = KeyPage([], prefix)
    while page.next is not None:
        page = await definition.runtime().search(ListKeys(definition.name, prefix, page.next), KeyPage)
        for key in page.keys:
            yield _decode_key(definition, key)


def _decode_key(definition: Searchable, key: bytes) -> Any:
    try:
        return definition.decode_key(key)
    except (ValueError, msgspec.DecodeError) as error:
        raise InvalidArgument(
            f"{definition.name} has the key {key!r}, which is not of its declared type ({error}): erase that key"
        ) from None


def _definition_of(cls: Any) -> Searchable:
    definition: Searchable | None = vars(cls).get("__quorate__") if isinstance(cls, type) else None
    if definition is None:
        name = getattr(cls, "__name__", repr(cls))
        raise ConfigError(f"{name} is not a component of an app: decorate its class, as with @app.sharded()")
    return definition
