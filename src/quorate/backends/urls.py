"""URLs of other services: ``zookeeper://user:password@h1:2181,h2:2181/prefix?timeout=5``.

This file only parses and checks them. `client/urls.py` parses the URLs of Quorate clusters, and `postgres/url.py` most
of a PostgreSQL URL.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote, urlencode

from quorate._process.fork_delay import lazy_import
from quorate.client.urls import (
    VARIABLE,
    bare,
    has_credential,
    is_postgres,
    parse_options,
    parse_switch,
    parse_timeout,
    redact,
)
from quorate.engine.addresses import join_address, split_address
from quorate.errors import ConfigError
from quorate.limits import KEY_BYTES_MAX

if TYPE_CHECKING:
    from quorate.postgres.url import DatabaseUrl

__all__ = ["SERVICES", "TLS_OPTIONS", "ServiceUrl", "is_service_url", "parse_service_url"]

SERVICES: Final = {"zookeeper": 2181, "consul": 8500, "etcd": 2379}
"""The schemes with their default ports."""
OPTIONS: Final = ("timeout", "label", "namespace", "tls", "ca", "cert", "key", "check_version")
"""The options of all services. ``tls``, ``check_version``: yes or no. ``ca``, ``cert``, ``key``: paths of files."""
SERVICE_OPTIONS: Final = {
    "zookeeper": ("sasl", "acl", "jute_maxbuffer"),
    "consul": ("catalog", "server_name", "watch_connections"),
    "etcd": ("session_keys",),
}
"""The options that only one service has."""
TLS_OPTIONS: Final = ("ca", "cert", "key", "server_name")
"""Each of these options turns TLS on."""
HOSTS_MAX: Final = 32

_log = logging.getLogger("quorate.backends")


@dataclass(frozen=True, repr=False)
class ServiceUrl:
    """The parsed URL of ZooKeeper, Consul, etcd or PostgreSQL."""

    scheme: str
    hosts: tuple[tuple[str, int], ...]
    namespace: str = ""
    """The prefix of every key. It is empty or ends with a slash."""
    user: str | None = None  # for Consul, this may hold the access token
    password: str | None = None
    options: Mapping[str, str] = field(default_factory=dict)
    database: DatabaseUrl | None = None
    """Set only for PostgreSQL. It then holds the credentials and most of the options."""

    def __repr__(self) -> str:
        return f"ServiceUrl({self.shown!r})"

    @property
    def addresses(self) -> list[str]:
        """The servers as host:port."""
        return [join_address(host, port) for host, port in self.hosts]

    @property
    def shown(self) -> str:
        """The URL without credentials, for messages."""
        if self.database is not None:
            return self.database.shown
        # With a password such as "12/ab", the URL is valid, and the password is read as a port and a prefix.
        return redact(f"{self.scheme}://{','.join(self.addresses)}/{self.namespace}".rstrip("/"))

    @property
    def uses_tls(self) -> bool:
        """Whether connections are encrypted."""
        return self.switch("tls", any(name in self.options for name in TLS_OPTIONS))

    def choice(self, name: str, *choices: str) -> str | None:
        """Return an option that is one of several words, or None if the URL does not have it."""
        text = self.options.get(name)
        if text is not None and text.lower() not in choices:
            raise ConfigError(f"{self.shown}: invalid value {text!r} for {name}; expected {' or '.join(choices)}")
        return text and text.lower()

    def switch(self, name: str, default: bool) -> bool:
        """Return the value of a yes-or-no option, or ``default`` if the URL lacks it."""
        text = self.options.get(name)
        return default if text is None else parse_switch(name, text, self.shown)

    def number(self, name: str, default: int, minimum: int) -> int:
        """Return the value of an option that is a whole number, or ``default`` if the URL lacks it."""
        text = self.options.get(name, str(default))
        if not re.fullmatch("[0-9]{1,10}", text) or int(text) < minimum:
            raise ConfigError(
                f"{self.shown}: invalid value {text!r} for {name}; expected a whole number of at least {minimum}"
            )
        return int(text)

    @property
    def timeout(self) -> float | None:
        """The timeout of calls in seconds, or None if the URL has none."""
        text = self.options.get("timeout")
        return None if text is None else parse_timeout(text, self.shown)


def is_service_url(url: str | None, *, environ: Mapping[str, str] | None = None) -> bool:
    """Return whether a URL, by default QUORATE_URL, is that of another service.

    >>> is_service_url("zookeeper://h1"), is_service_url("quorate://h1")
    (True, False)
    """
    text = (os.environ if environ is None else environ).get(VARIABLE, "") if url is None else url
    return isinstance(text, str) and (bare(text).partition(":")[0].lower() in SERVICES or is_postgres(bare(text)))


def parse_service_url(url: str | None, *, environ: Mapping[str, str] | None = None) -> ServiceUrl:
    """Parse a URL, by default QUORATE_URL. Raise ConfigError with a correct example if it is invalid.

    >>> parse_service_url("zookeeper://h1,h2:2182/billing").hosts
    (('h1', 2181), ('h2', 2182))
    >>> parse_service_url("zookeeper://h1/billing").namespace
    'billing/'
    """
    source = "the URL"
    if url is None:
        url, source = (os.environ if environ is None else environ).get(VARIABLE, ""), VARIABLE
    text = bare(url)
    if is_postgres(text):
        return _parse_postgres(text, source)
    where = f"{source} {redact(text)!r}"
    try:
        return _parse(text, where)
    except ConfigError:
        if not re.search(r"(?s)://(.*[/?].*@|[^/?@]*%40[^/?@]*([/?]|$))", text):
            raise
    # The first error may quote a part of the password as an address or an option.
    raise ConfigError(
        f"{where} cannot be read; in a user, password or token write '/' as %2F and '?' as %3F, and in a prefix or an "
        "option write '@' as %40, but not before the host"
    )


def _parse_postgres(text: str, source: str) -> ServiceUrl:
    with lazy_import():
        from quorate.postgres.url import parse_url

    database = parse_url(text, f"{source} is invalid: expected")
    where = f"{source} {database.shown!r}"
    options = parse_options(urlencode(database.client_options), OPTIONS, where)
    namespace = _namespace("postgresql", "", options.get("namespace", ""), where)
    return ServiceUrl("postgresql", database.hosts, namespace, options=options, database=database)


def _parse(text: str, where: str) -> ServiceUrl:
    scheme, _, rest = text.partition("://")
    scheme = scheme.lower()
    rest, _, query = rest.partition("?")
    place, _, path = rest.partition("/")
    credentials, at, hosts = place.rpartition("@")
    scheme = scheme.partition(":")[0]  # without "//", the credentials follow it
    form = f"{scheme}://host:{SERVICES.get(scheme, 0)},host:{SERVICES.get(scheme, 0)}/prefix?timeout=5"
    if scheme not in SERVICES or "://" not in text:
        raise ConfigError(f"{where} does not name a service; write {form}")
    if has_credential(text):
        raise ConfigError(
            f"{where} has a password, token or key in the wrong place; write {scheme}://USER:PASSWORD@host, or "
            "consul://:TOKEN@host, with special characters percent-encoded, and give a key as the path of its file"
        )
    user, colon, password = credentials.partition(":")
    addresses = _hosts(hosts, SERVICES[scheme], where, form)
    options = parse_options(query, (*OPTIONS, *SERVICE_OPTIONS[scheme]), where)
    namespace = _namespace(scheme, unquote(path, errors="replace"), options.get("namespace", ""), where)
    return ServiceUrl(
        scheme, addresses, namespace, unquote(user) if at else None, unquote(password) if colon else None, options
    )


def _namespace(scheme: str, path: str, option: str, where: str) -> str:
    """Return the prefix of all keys. Only in etcd does "/billing/" differ from "billing/"."""
    if path.strip("/") and option:
        raise ConfigError(f"{where} gives the prefix twice, as a path and as an option; remove one")
    name = option.removesuffix("/") if scheme == "etcd" and option else (option or path).strip("/")
    if len(name.encode()) >= KEY_BYTES_MAX // 2:
        raise ConfigError(f"{where}: a prefix is part of each key, and has at most {KEY_BYTES_MAX // 2} bytes")
    if scheme == "etcd" and option:
        return f"{name}/"
    if scheme == "etcd" and name and path.startswith("/"):
        _log.warning("%s: slashes before the prefix are ignored; to keep one, write ?namespace=/PREFIX/", where)
    return f"{name}/" if name else ""


def _hosts(text: str, default: int, where: str, form: str) -> tuple[tuple[str, int], ...]:
    hosts: dict[tuple[str, int], None] = {}
    for address in map(str.strip, text.split(",")):
        try:
            host, port = split_address(address)
        except ValueError as error:
            raise ConfigError(f"{where} has the address {address!r}: {error}; write {form}") from None
        if len(host.split()) != 1 or port == 0:
            problem = f"the address {address!r}, to which nobody can connect" if address else "an empty address"
            raise ConfigError(f"{where} has {problem}; write {form}")
        hosts[host, port or default] = None
    if len(hosts) > HOSTS_MAX:
        raise ConfigError(f"{where} has more than {HOSTS_MAX} addresses; name a few servers")
    return tuple(hosts)
