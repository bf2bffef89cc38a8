"""Parses the URL of a PostgreSQL database. No message quotes the URL, because it may contain a password anywhere.

Users paste URLs that were written for other clients. asyncpg would send each option that it does not know to the server
as a setting, so such options are translated, dropped or refused here. A security option is never dropped.
"""

from __future__ import annotations

import configparser
import os
import re
import socket
import ssl
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

from quorate._paths import absolute_if_exists
from quorate._process.system import TCP_KEEPIDLE
from quorate.client.urls import bare, has_credential, is_utf8
from quorate.engine.addresses import split_address
from quorate.errors import ConfigError
from quorate.postgres.dialects import PASSWORD_OPTIONS, as_url

__all__ = ["DatabaseUrl", "parse_url"]

_HOST: Final = r"(?:\[[\w:.%]+\]|[\w.%-]*)(?::\d{1,5})?"
_URL: Final = re.compile(
    r"(?i:postgres(?:ql)?(?:\+\w+)?)://(?P<user>[^@/?#\[\]]*@)?"
    rf"(?P<hosts>{_HOST}(?:,{_HOST})*)(?P<path>/[^@?#&=]*)?(?:\?(?P<query>[^@#]*))?"
)

_ALIASES: Final = {
    "connection_limit": "connections", "socket_timeout": "timeout", "command_timeout": "timeout",
    "fallback_application_name": "application_name",
    "ApplicationName": "application_name", "connectTimeout": "connect_timeout", "loginTimeout": "connect_timeout",
    "socketTimeout": "timeout", "sslNegotiation": "sslnegotiation",
}  # fmt: skip
_TIMEOUT_OPTIONS: Final = ("connect_timeout", "socket_timeout", "connectTimeout", "loginTimeout", "socketTimeout")
"""For other clients, 0 in these options means no limit. Quorate limits every wait, so it uses its default instead."""
_IGNORED_OPTIONS: Final = (
    "async_fallback", "client_encoding", "gssdelegation", "load_balance_hosts", "max_cacheable_statement_size",
    "max_cached_statement_lifetime", "max_connection_lifetime", "max_idle_connection_lifetime", "max_protocol_version",
    "pgbouncer", "prepare_threshold", "prepared_statement_cache_size", "sslcompression", "statement_cache_size",
    # Supabase, SQLAlchemy, Django and node-postgres
    "supa", "workaround", "max_overflow", "conn_health_checks", "conn_max_age", "uselibpqcompat",
    # Rails
    "advisory_locks", "checkout_timeout", "encoding", "idle_timeout", "min_messages", "pool", "prepared_statements",
    "reaping_frequency", "reconnect", "statement_limit",
    # pgx and lib/pq
    "binary_parameters", "default_query_exec_mode", "description_cache_capacity", "prefer_simple_protocol",
    "statement_cache_capacity", "statement_cache_mode",
    # JDBC
    "assumeMinServerVersion", "binaryTransfer", "defaultRowFetchSize", "hostRecheckSeconds", "loadBalanceHosts",
    "preferQueryMode", "prepareThreshold", "preparedStatementCacheQueries", "preparedStatementCacheSizeMiB",
    "reWriteBatchedInserts", "stringtype", "tcpKeepAlive",
)  # fmt: skip
"""Options for a pool, cache or feature that Quorate does not have. They are dropped, as are all ``pool_*`` options."""
_UNSUPPORTED_OPTIONS: Final[dict[str, tuple[str, ...]]] = {
    "channel_binding": ("disable", "prefer"), "gssencmode": ("disable", "prefer"), "sslcertmode": ("allow",),
    "channelBinding": ("disable", "prefer"), "gssEncMode": ("disable", "allow", "prefer"), "sslsni": ("1",),
    "ssl_renegotiation_limit": ("0",),
}  # fmt: skip
"""Security options that asyncpg lacks, each with its harmless values: those that do not insist on the feature.

For example, asyncpg's SCRAM never uses channel binding.
"""
_VARIABLES: Final = {
    "PGCHANNELBINDING": "channel_binding", "PGGSSENCMODE": "gssencmode", "PGREQUIREAUTH": "require_auth",
    "PGREQUIREPEER": "requirepeer", "PGSSLCERTMODE": "sslcertmode", "PGSSLCRLDIR": "sslcrldir", "PGSSLSNI": "sslsni",
    "PGHOSTADDR": "hostaddr",
}  # fmt: skip
"""The variables of libpq that protect a connection or choose its server, and that asyncpg ignores."""
_BARE_IPV6: Final = re.compile(r"(?i)([0-9a-f]*:){2,}[0-9a-f.]*(%\w+)?")
_SECURITY_OPTION: Final = re.compile(r"(?i)(ssl|tls|gss|krb|require|channel|auth|oauth|scram|socketFactory)\w*")
_ENFORCED_OPTIONS: Final = (
    "gsslib", "krbsrvname", "ssl_max_protocol_version", "ssl_min_protocol_version", "sslcert", "sslcrl", "sslkey",
    "sslmode", "sslnegotiation", "sslpassword", "sslrootcert",
)  # fmt: skip
"""The security options that asyncpg enforces.

asyncpg would send any other option to the server as a setting, and a connection pooler may silently ignore it.
"""
_SCHEMA_ADVICE: Final = (
    "write schema=NAME to put Quorate's tables into that schema, or remove it to use the schema quorate"
)
_REFUSED_OPTIONS: Final[dict[str, tuple[tuple[str, ...], str]]] = {
    "hostaddr": ((), "remove it, and give the address as the host"),
    "currentSchema": ((), _SCHEMA_ADVICE),
    "schema_search_path": ((), _SCHEMA_ADVICE),
    "readOnly": (("false",), "remove it, and use a role that may only read"),
    "targetServerType": (("any", "primary", "master", "preferPrimary"), "remove it, because Quorate needs the primary"),
}
"""Other options that cannot be honored, each with its harmless values and the advice for any other value."""
_SSL_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_SSL_SPELLINGS: Final = {
    "ssl": {"true": "require", "1": "require", "false": "disable", "0": "disable"}
    | {mode: mode for mode in _SSL_MODES},
    "requiressl": {"1": "require", "0": ""},
    "sslaccept": {"strict": "verify-full", "accept_invalid_certs": ""},
    "sslmode": {"": "", "no-verify": "require"}
    | {spelling: mode for mode in _SSL_MODES for spelling in (mode, mode.replace("-", "_"))},
}
_TCP_OPTIONS: Final = {
    "keepalives_idle": (TCP_KEEPIDLE, 30), "keepalives_interval": ("TCP_KEEPINTVL", 0),
    "keepalives_count": ("TCP_KEEPCNT", 0), "tcp_user_timeout": ("TCP_USER_TIMEOUT", 0),
}  # fmt: skip
"""Each option with its name in ``socket`` and its default. As in libpq, 0 keeps the system's value."""


@dataclass(frozen=True)
class DatabaseUrl:
    """A parsed URL. ``dsns`` are for asyncpg, one for each host, and ``shown`` is for messages and records."""

    dsns: tuple[str, ...] = field(repr=False)
    shown: str
    schema: str
    timeout: float
    connect_timeout: float
    connections: int
    socket_options: tuple[tuple[int, int, int], ...]
    """Arguments of ``setsockopt``."""
    files: dict[str, str]
    """The paths of certificates and keys, by option."""
    text: str = field(repr=False)
    """The whole URL. A connection string in another form is converted to a URL."""
    hosts: tuple[tuple[str, int], ...]
    """The host and port of each TCP server that the URL or PGHOST names."""
    max_lease: float
    client_options: dict[str, str]
    """The options that all Quorate clients take.

    An app's store ignores these and ``max_lease``. So the same URL works for both ``connect()`` and ``store=``.
    """


def parse_url(text: str, invalid: str = "invalid store: expected 'cluster' or") -> DatabaseUrl:
    """Parse a PostgreSQL URL, and separate the options of Quorate from those of asyncpg.

    If ``text`` is not such a URL, the error message begins with ``invalid``.

    >>> parse_url(" Postgres://anna:secret@db:5432/shop?sslmode=require&password=secret ").shown
    'postgresql://db:5432/shop?schema=quorate'
    """
    text = text.strip() if _URL.fullmatch(text.strip()) else bare(text)  # keep a quotation mark that ends a valid URL
    text = as_url(text) if is_utf8(text) else ""
    match = _URL.fullmatch(text)
    if match is None or has_credential(text[: match.start("hosts")]):  # as in "host;password=a@b"
        raise ConfigError(
            f"{invalid} postgresql://USER:PASSWORD@HOST:PORT/DATABASE?schema=NAME, with special characters "
            "percent-encoded (%40 for @, %2F for /, %3F for ?, %23 for #), or host=HOST dbname=DATABASE user=USER"
        )
    options = _read_options(match["query"] or "")
    _check_conflicts(match, options)
    schema = options.pop("schema", "quorate")
    if not re.fullmatch(r"[\w .-]+", schema) or len(schema.encode()) > 63:
        raise ConfigError("invalid schema in the PostgreSQL URL: use 1 to 63 letters, digits, spaces, '_', '-' and '.'")
    client_options: dict[str, str] = {name: options.pop(name) for name in ("label", "namespace") if name in options}
    if "timeout" in options:
        client_options["timeout"] = options["timeout"]
    max_lease = _pop_number(options, "max_lease", 60.0, least=1)
    timeout = _pop_number(options, "timeout", 10.0, least=0.1)
    connect_timeout = _pop_number(options, "connect_timeout", timeout, least=0.1)
    connections = int(_pop_number(options, "connections", 4, least=1))
    socket_options = _pop_socket_options(options)
    if service := options.pop("service", os.environ.get("PGSERVICE")):  # asyncpg reads that variable too late
        options["service"] = service
    _translate_security(options)
    public = {name: options[name] for name in ("host", "port", "dbname") if name in options} | {"schema": schema}
    path = match["path"] or ""
    shown = f"postgresql://{match['hosts']}{path}?{urlencode(public, safe='/')}"
    hosts = _pop_hosts(options, match["hosts"])
    if len(hosts) > 1 and options.get("target_session_attrs", os.environ.get("PGTARGETSESSIONATTRS")) != "read-write":
        options["target_session_attrs"] = "primary"  # Quorate cannot use a standby
    for name in options.keys() & {"sslrootcert", "sslcert", "sslkey", "sslcrl", "passfile"}:
        options[name] = absolute_if_exists(os.path.expanduser(options[name]))  # no shell expands "~" inside a URL
    options.setdefault("application_name", "quorate")
    dsns = tuple(f"postgresql://{match['user'] or ''}{host}{path}?{urlencode(options)}" for host in hosts)
    files = {name: options[name] for name in ("sslrootcert", "sslcert", "sslkey", "sslcrl") if options.get(name)}
    return DatabaseUrl(
        dsns, shown, schema, timeout, connect_timeout, connections, socket_options, files, text,
        tuple(filter(None, (_tcp_address(host, options) for host in hosts))), max_lease, client_options,
    )  # fmt: skip


def _split_port(address: str) -> tuple[str, str]:
    try:
        host, port = split_address(address)
    except ValueError as error:  # the address is not quoted, because it may be a part of a password
        raise ConfigError(f"invalid host in the PostgreSQL URL: {error}") from None
    return host, "" if port is None else str(port)


def _tcp_address(address: str, options: dict[str, str]) -> tuple[str, int] | None:
    host, port = _split_port(address)
    host = unquote(host) or options.get("host", "").strip("[]") or os.environ.get("PGHOST", "")
    port = port or options.get("port") or os.environ.get("PGPORT", "")
    return (host, int(port) if port.isdecimal() else 5432) if host and not host.startswith("/") else None


def _read_options(query: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True):
        _check_option(name, value)
        is_list = name in ("host", "port") and name in options  # SQLAlchemy repeats them
        is_unlimited = name in _TIMEOUT_OPTIONS and value == "0"
        if (
            name not in _IGNORED_OPTIONS
            and name not in _REFUSED_OPTIONS
            and not name.startswith("pool_")
            and not is_unlimited
        ):
            options[name] = f"{options[name]},{value}" if is_list else value
    for alias, name in _ALIASES.items():
        if alias in options:
            options.setdefault(name, options.pop(alias))
    return options


def _check_option(name: str, value: str) -> None:
    """Raise ConfigError if an option cannot be honored, or contains a password that a server error could reveal."""
    # In `options`, a custom server setting such as app.token= does not count as a credential.
    visible = re.sub(r"\w+\.\w+=", "", value) if name == "options" else value
    if has_credential(name) or (name not in PASSWORD_OPTIONS and has_credential(visible)):
        raise ConfigError(
            "invalid options in the PostgreSQL URL: one of them contains a password, token or key. Separate options "
            "with '&', and give a key as the path of its file"
        )
    if name in _REFUSED_OPTIONS and value not in _REFUSED_OPTIONS[name][0]:
        raise ConfigError(f"invalid option {name} in the PostgreSQL URL: {_REFUSED_OPTIONS[name][1]}")


def _check_conflicts(match: re.Match[str], options: dict[str, str]) -> None:
    """Raise ConfigError if the URL gives a value both before the "?" and as an option.

    libpq would use the option, but asyncpg would use the value before the "?".
    """
    user, _, password = (match["user"] or "").removesuffix("@").partition(":")
    parts = {"user": user, "password": password, "dbname": (match["path"] or "")[1:]}
    parts["database"] = parts["dbname"]
    if "," not in match["hosts"]:
        parts["host"], parts["port"] = _split_port(match["hosts"])
    elif "host" in options:
        parts["host"] = match["hosts"]
    for name, part in parts.items():
        if part and options.get(name, unquote(part)) != unquote(part):
            raise ConfigError(
                f"invalid option {name} in the PostgreSQL URL: the part before the '?' gives another {name}; remove "
                "one of the two, as in postgresql://USER@/DATABASE?host=/path/of/socket"
            )


def _pop_number(options: dict[str, str], name: str, default: float, *, least: float, most: int = 3600) -> float:
    text = options.pop(name, str(default))
    if not re.fullmatch(r"\d*\.?\d+", text) or not least <= float(text) <= most:
        raise ConfigError(f"invalid {name} in the PostgreSQL URL: expected a number from {least} to {most}")
    return float(text)


def _pop_socket_options(options: dict[str, str]) -> tuple[tuple[int, int, int], ...]:
    settings = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, int(_pop_number(options, "keepalives", 1, least=0, most=1)))]
    for name, (constant, default) in _TCP_OPTIONS.items():
        most = {"keepalives_count": 127, "tcp_user_timeout": 2**31 - 1}.get(name, 32767)  # the limits of Linux
        value = int(_pop_number(options, name, default, least=0, most=most))
        if value and hasattr(socket, constant):
            settings.append((socket.IPPROTO_TCP, getattr(socket, constant), value))
    return tuple(settings)


def _read_service(service: str) -> dict[str, str]:
    """Return the options of a service in libpq's service file."""
    path = os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")
    services = configparser.ConfigParser(interpolation=None)
    try:
        services.read(path)
    except configparser.Error, UnicodeError:  # its message may quote a password
        raise ConfigError(f"invalid service file {path}: expected [SERVICE], and then lines of NAME=VALUE") from None
    return dict(services[service]) if services.has_section(service) else {}


def _check_defaults(options: dict[str, str]) -> None:
    """Raise ConfigError for a security option that libpq would take from elsewhere, and that asyncpg ignores."""
    of_service = _read_service(options["service"]) if options.get("service") else {}
    for variable, name in _VARIABLES.items():
        value = of_service.get(name, os.environ.get(variable, ""))
        if name in options or value in ("", *_UNSUPPORTED_OPTIONS.get(name, ())):
            continue
        source = f"{name} in the service file" if name in of_service else variable
        advice = f"or add {name}= to the URL to override it. sslmode=verify-full authenticates the server instead"
        if name == "hostaddr":
            advice = "and give the address as the host"
        raise ConfigError(f"the PostgreSQL driver, asyncpg, cannot enforce {source}: remove it, {advice}")


def _translate_security(options: dict[str, str]) -> None:
    """Translate the TLS options into asyncpg's. If several options set a mode, the strictest applies."""
    _check_defaults(options)
    has_mode = os.environ.get("PGSSLMODE") or options.keys() & _SSL_SPELLINGS
    if os.environ.get("PGREQUIRESSL", "").startswith("1") and not has_mode:
        options["requiressl"] = "1"
    if os.environ.get("PGSSLROOTCERT") == "system":
        options.setdefault("sslrootcert", "system")
    for name in [name for name in options if _SECURITY_OPTION.fullmatch(name)]:
        is_known = name in _ENFORCED_OPTIONS or name in _SSL_SPELLINGS
        if not is_known and options.pop(name) not in ("", *_UNSUPPORTED_OPTIONS.get(name, ())):
            raise ConfigError(
                f"invalid option {name} in the PostgreSQL URL: the driver, asyncpg, cannot enforce it. To authenticate "
                "the server by its certificate, replace it with sslrootcert=system if a public authority has signed "
                "that, as for Neon, or else with sslmode=verify-full&sslrootcert=FILE"
            )
    # In Prisma, sslcert is the CA's certificate.
    if "sslaccept" in options and "sslcert" in options and "sslkey" not in options:
        options.setdefault("sslrootcert", options.pop("sslcert"))
    if options.get("sslaccept") == "strict":
        options.setdefault("sslrootcert", "system")
    modes = []
    for name, spellings in _SSL_SPELLINGS.items():
        if name in options:
            modes.append(spellings.get(options.pop(name).lower()))
            if modes[-1] is None:
                expected = ", ".join(spelling for spelling in spellings if spelling)
                raise ConfigError(f"invalid {name} in the PostgreSQL URL: expected one of {expected}")
    if options.get("sslrootcert") == "system":
        modes.append("verify-full")  # check the host name too, because anyone can get a certificate from a public CA
        paths = ssl.get_default_verify_paths()
        options["sslrootcert"] = paths.cafile or paths.openssl_cafile
    if any(modes):
        options["sslmode"] = max(filter(None, modes), key=_SSL_MODES.index)


def _pop_hosts(options: dict[str, str], authority: str) -> list[str]:
    """Return each host with its port. A single host is left unchanged, so that asyncpg's defaults apply."""
    hosts = authority.split(",")
    if not authority:
        listed = options.get("host") or ("" if "service" in options else os.environ.get("PGHOST", ""))
        # libpq takes an IPv6 address without brackets here, but asyncpg would take its last part for the port.
        names = [f"[{host}]" if _BARE_IPV6.fullmatch(host) else host for host in listed.split(",")]
        if names == [f"[{listed}]"]:
            options["host"] = names[0]
        hosts = [quote(host, safe="[]:") for host in names]
    if len(hosts) == 1:
        return [authority]
    options.pop("host", None)
    ports = (options.pop("port", "") or os.environ.get("PGPORT") or "5432").split(",")
    if len(ports) not in (1, len(hosts)) or not all(hosts):
        raise ConfigError("invalid hosts in the PostgreSQL URL: expected HOST:PORT,HOST:PORT")
    ports *= len(hosts) // len(ports)
    return [host if re.search(r":\d+$", host) else f"{host}:{port}" for host, port in zip(hosts, ports, strict=True)]
