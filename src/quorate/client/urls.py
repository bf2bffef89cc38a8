"""Parses the URL of a cluster: ``quorate://h1:7400,h2:7400/namespace?timeout=5``.

Nothing here resolves names or connects.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import parse_qsl, unquote

from quorate._switches import parse_boolean
from quorate.engine.addresses import parse_address
from quorate.errors import ConfigError
from quorate.limits import KEY_BYTES_MAX, LABEL_BYTES_MAX, MEMBERS_MAX

__all__ = [
    "COMMAND_URL_VARIABLE",
    "DEFAULT_PORT",
    "VARIABLE",
    "Target",
    "bare",
    "has_credential",
    "is_keyword_string",
    "is_postgres",
    "is_utf8",
    "parse_cluster",
    "parse_options",
    "parse_switch",
    "parse_timeout",
    "parse_url",
    "redact",
]

DEFAULT_PORT: Final = 7400
"""The port of an address without a port."""
VARIABLE: Final = "QUORATE_URL"
"""The environment variable that is read where no address is given."""
COMMAND_URL_VARIABLE: Final = "_QUORATE_URL_FOR_COMMAND"
"""The environment variable with the URL of the cluster that ``quorate up -- COMMAND`` has started for its command."""

URL_EXAMPLE: Final = "quorate://host:7400,host:7400/namespace?timeout=5 or unix:/path/to/socket"
URL_EXAMPLES: Final = f"{URL_EXAMPLE}, or postgresql://, zookeeper://, etcd:// or consul://"
OPTIONS: Final = ("cluster", "follow", "label", "namespace", "near", "secret", "timeout")
OTHER_SERVICES: Final = {"zookeeper": "ZooKeeper", "consul": "Consul", "etcd": "etcd"}

_CREDENTIAL: Final = re.compile(
    r"""(?isx) (?: password | [?&;,\s] [\w-]* (?:passwd|pwd|token|api_?key) | [?&;,\s] pass ) \s* =
    | password (?: ["'] \s* : | :\s )  # JSON and YAML
    | :// .* :// (?= .* @ )  # a second URL
    | (?= -----BEGIN | quorate1 (?:[\s+]|%20) \w )  # the content of a file, in place of its path
    """
)
"""Finds a credential outside of a URL's ``user:password@``. The match ends where the secret text begins."""


@dataclass(frozen=True)
class Target:
    """A cluster and how to use it. ``None`` means that the URL has no such option.

    * ``addresses``: as :func:`~quorate.engine.addresses.parse_address` reads them
    * ``namespace``: put before every key and name
    * ``timeout``: seconds
    * ``cluster``: 16 bytes
    * ``near``: local reads have their own connection
    * ``follow``: also connect to members that are not in ``addresses``; a program that inspects one node does not
    * ``secret``: path of a file
    """

    addresses: tuple[str, ...]
    namespace: str = ""
    timeout: float | None = None
    cluster: bytes | None = None
    label: str = ""
    near: bool = True
    follow: bool = True
    secret: str | None = None


def parse_url(url: str | None = None, *, environ: Mapping[str, str] | None = None) -> Target:
    """Parse a URL, or the one in the environment variable QUORATE_URL if there is no argument.

    Spaces and quotation marks around it, which remain from configuration files, are ignored. Raises ConfigError.

    >>> parse_url("quorate://db1,db2:7500/billing/?near=no").addresses
    ('db1:7400', 'db2:7500')
    >>> parse_url("unix:/run/a.sock,unix:/run/b.sock?timeout=2").addresses
    ('unix:/run/a.sock', 'unix:/run/b.sock')
    """
    source = "URL"
    if url is None:
        url = (os.environ if environ is None else environ).get(VARIABLE, "")
        source = VARIABLE
        if not bare(url):
            raise ConfigError(
                f"no cluster given: pass a URL ({URL_EXAMPLE}) or set {VARIABLE}. `quorate up` starts a cluster on "
                "this machine, which `quorate` commands in the same directory find unless it has --dir; "
                "quorate.local() starts a node in this process, for development and tests"
            )
    if not isinstance(url, str):
        raise ConfigError(f"invalid URL: expected text such as {URL_EXAMPLE}, not {type(url).__name__}")
    url = bare(url)
    if not is_utf8(url):
        raise ConfigError(f"invalid {source} {redact(url)!r}: not valid UTF-8; write other bytes as %XX")
    where = f"invalid {source} {redact(url)!r}"
    if service := "PostgreSQL" if is_postgres(url) else OTHER_SERVICES.get(url.partition("://")[0].lower()):
        raise ConfigError(f"{where}: this is {service}, but a Quorate cluster is needed: {URL_EXAMPLE}")
    if has_credential(url):
        raise ConfigError(
            f"{where}: it contains a password, token or key; expected {URL_EXAMPLES}. A cluster takes ?secret=FILE"
        )
    if url.startswith("unix:"):
        hosts, _, query = url.partition("?")
        return _target(hosts.split(","), "", query, where)
    scheme, separator, rest = re.sub(r"^quorate:(?!//)", "quorate://", url, flags=re.IGNORECASE).partition("://")
    scheme = scheme.lower()
    if not separator and re.fullmatch(r"[^=]*(\?.*)?", url):
        raise ConfigError(f"{where}: no scheme; write quorate://{redact(url) or 'host:7400'}")
    if not separator or not re.fullmatch(r"[\w+.-]+", scheme):
        raise ConfigError(f"{where}: expected {URL_EXAMPLES}")
    if scheme != "quorate":
        raise ConfigError(f"{where}: unknown scheme {scheme!r}; expected {URL_EXAMPLES}")
    rest, hash_mark, _ = rest.partition("#")
    if hash_mark:
        raise ConfigError(f"{where}: fragments ('#...') are not supported; write %23 if '#' is part of a name")
    rest, _, query = rest.partition("?")
    hosts, _, path = rest.partition("/")
    no_users = f"{where}: user names are not supported; remove the part before '@' and authenticate with ?secret=FILE"
    if "@" in hosts:
        raise ConfigError(no_users)
    try:
        return _target(
            [unquote(host) for host in re.split("[,;]", hosts)], unquote(path, errors="strict"), query, where
        )
    except UnicodeDecodeError:
        raise ConfigError(f"{where}: the namespace is not valid UTF-8; encode it as UTF-8 before %XX") from None
    except ConfigError:
        if "@" not in unquote(url):
            raise
    # The first error may quote a part of a password with "/" or "?".
    raise ConfigError(f"{no_users}, or write %40 if '@' is part of a name")


def bare(url: str) -> str:
    """Remove the spaces, quotation marks and byte order mark around a URL."""
    text = url.strip().strip("\"'\ufeff").strip()
    if not is_keyword_string(text):
        return text
    text = url.lstrip().lstrip("\ufeff")  # the last value may end with a quotation mark or an escaped space
    return text.rstrip()[1:].removesuffix(text[0]) if text[0] in "\"'" else text


def is_utf8(text: str) -> bool:
    """Return whether text is valid UTF-8. Invalid bytes in ``sys.argv`` or ``os.environ`` become lone surrogates."""
    return re.search(r"[\ud800-\udfff]", text) is None


def is_keyword_string(text: str) -> bool:
    """Return whether text is in libpq's ``name=value`` form. It need not be valid.

    >>> is_keyword_string("sslmode=require host = db"), is_keyword_string("URL=quorate://h1")
    (True, False)
    """
    return re.match(r"(?s)\s*(\w+\s*=.*\s)?(host|hostaddr|port|dbname|user|password|service)\s*=", text) is not None


def has_credential(text: str) -> bool:
    """Return whether a part of a URL contains a password, token or key, so that no message may quote it.

    >>> has_credential("5;password=abc"), has_credential("/run/secrets/password")
    (True, False)
    """
    # The password in the usual ``user:password@`` does not count, so remove it before the search. But keep text that
    # contains a separator such as ";". In "db:5432;pwd=a@b", what looks like a password is a port and an option.
    return _CREDENTIAL.search(re.sub(r"^([\w+]+://[^:/?@]*:)[^;&,\s/?@]*@", r"\1@", text)) is not None


def is_postgres(url: str) -> bool:
    """Return whether text is a URL or a connection string of PostgreSQL. It need not be valid.

    >>> is_postgres("postgresql+asyncpg://db/shop"), is_postgres("postgres:7400")
    (True, False)
    """
    return re.match(r"(?i)postgres(ql)?(\+\w+)?:/|jdbc:postgres(ql)?:", url) is not None or is_keyword_string(url)


def redact(url: str) -> str:
    """Hide everything that may be a credential. The URL need not be valid.

    >>> redact("zk://anna:a/b@c@host/app"), redact("consul://host?token=abc")
    ('zk://***@host/app', 'consul://host?token=***')
    """
    options = re.search(r"(?i)(^|[?&;\s])[\w-]*(pass|pwd|token|auth|user)[\w-]*(=|%3D)", url), _CREDENTIAL.search(url)
    option = min(filter(None, options), key=re.Match.end, default=None)
    end = len(url) if option is None else option.end()
    scheme = re.match(r"(?i)(jdbc:)?[a-z][\w+.-]*://", url)
    start = 0 if scheme is None else scheme.end()
    at = -1 if url.startswith("unix:") else max(url.rfind("@"), url.rfind("%40"))
    shown = url[:end] if at < 0 else f"{url[:start]}***{url[at:end]}"
    return shown if option is None or at >= end else f"{shown}***"


def _target(hosts: list[str], path: str, query: str, where: str) -> Target:
    addresses = tuple(dict.fromkeys(_address(host.strip(), where) for host in hosts))
    if len(addresses) > MEMBERS_MAX:
        raise ConfigError(
            f"{where}: more than {MEMBERS_MAX} addresses; a few are enough, the client discovers the others"
        )
    options = parse_options(query, OPTIONS, where)
    if path and options.get("namespace"):
        raise ConfigError(f"{where}: the namespace is given twice, as a path and as an option; remove one")
    namespace = path or options.get("namespace", "")
    if len(namespace.encode()) >= KEY_BYTES_MAX:
        raise ConfigError(f"{where}: namespace too long; keys, which include it, have at most {KEY_BYTES_MAX} bytes")
    return Target(
        addresses,
        namespace,
        parse_timeout(options["timeout"], where) if "timeout" in options else None,
        parse_cluster(options["cluster"], where) if "cluster" in options else None,
        options.get("label", ""),
        "near" not in options or parse_switch("near", options["near"], where),
        "follow" not in options or parse_switch("follow", options["follow"], where),
        options.get("secret") or None,
    )


def parse_options(query: str, known: tuple[str, ...], where: str) -> dict[str, str]:
    """Return the options of a URL. ``where`` begins the error message, as in the functions below."""
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=bool(query))
    except ValueError:
        raise ConfigError(f"{where}: invalid options; expected ?name=value&name=value") from None
    options = dict(pairs)
    if len(options) != len(pairs):
        raise ConfigError(f"{where}: an option is given twice")
    for name in options:
        if name not in known:
            raise ConfigError(f"{where}: unknown option {name!r}; expected one of {', '.join(known)}")
    label = options.get("label", "")
    if len(label.encode()) > LABEL_BYTES_MAX:
        raise ConfigError(f"{where}: label too long; at most {LABEL_BYTES_MAX} bytes are allowed")
    return options


def _address(text: str, where: str) -> str:
    if not text:
        raise ConfigError(f"{where}: empty address; expected {URL_EXAMPLE}")
    try:
        return str(parse_address(text, default_port=DEFAULT_PORT))
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from None


def parse_timeout(text: str, where: str) -> float:
    """Return the seconds of the option ``timeout``."""
    try:
        timeout = float(text)
    except ValueError:
        timeout = -1.0
    if not 0 < timeout < 1e9:
        raise ConfigError(f"{where}: invalid timeout {text!r}; expected a number of seconds above 0")
    return timeout


def parse_cluster(text: str, where: str) -> bytes:
    """Return the 16 bytes of a cluster's id."""
    if not re.fullmatch(r"[0-9a-fA-F]{32}", text.replace("-", "")):
        raise ConfigError(f"{where}: invalid cluster id {text!r}; expected 32 hexadecimal digits")
    return bytes.fromhex(text.replace("-", ""))


def parse_switch(name: str, text: str, where: str) -> bool:
    """Return the value of an option that is yes or no."""
    if (value := parse_boolean(text)) is None:
        raise ConfigError(f"{where}: invalid value {text!r} for {name}; expected yes or no")
    return value
