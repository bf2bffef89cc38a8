"""Credentials and certificates from the environment variables of `consul` and `etcdctl`. The URL takes precedence."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from quorate._process.system import expand_home
from quorate._switches import parse_boolean
from quorate._text import decode_text
from quorate.backends.urls import TLS_OPTIONS, ServiceUrl
from quorate.errors import ConfigError

__all__ = ["with_environment"]

TLS_VARIABLES: Final = {
    "consul": {
        "CONSUL_CAPATH": "ca",
        "CONSUL_CACERT": "ca",
        "CONSUL_CLIENT_CERT": "cert",
        "CONSUL_CLIENT_KEY": "key",
        "CONSUL_TLS_SERVER_NAME": "server_name",
    },
    "etcd": {"ETCDCTL_CACERT": "ca", "ETCDCTL_CERT": "cert", "ETCDCTL_KEY": "key"},
}
"""The option that each variable sets. Of two variables for one option, the later one wins."""
ADDRESS_VARIABLES: Final = {"consul": "CONSUL_HTTP_ADDR", "etcd": "ETCDCTL_ENDPOINTS"}


def with_environment(url: ServiceUrl, environ: Mapping[str, str]) -> ServiceUrl:
    """Add the credentials and certificates that a URL does not name. Empty variables count as unset."""
    if url.scheme not in TLS_VARIABLES:
        return url
    environ = {name: value for name, value in environ.items() if value.strip()}
    options = {option: environ[name].strip() for name, option in TLS_VARIABLES[url.scheme].items() if name in environ}
    if "cert" in url.options:
        options.pop("key", None)  # it belongs to another certificate
    if not any(name in url.options for name in ("tls", *TLS_OPTIONS)) and (tls := _tls_switch(url, environ)):
        options["tls"] = tls
    url = replace(url, options={**options, **url.options})
    if url.scheme == "consul":
        return url if url.user or url.password else replace(url, password=_consul_token(environ))
    user, password = environ.get("ETCDCTL_USER"), environ.get("ETCDCTL_PASSWORD")
    if user is not None and password is None:
        user, _, password = user.partition(":")
    if url.user is None and user is not None:
        return replace(url, user=user, password=password)
    if url.user is not None and url.password is None and user in (None, url.user):
        return replace(url, password=password)
    return url


def _tls_switch(url: ServiceUrl, environ: Mapping[str, str]) -> str | None:
    """Return the option ``tls`` if the environment says how the service's own tool reaches these servers."""
    addresses = {address.strip(" /") for address in environ.get(ADDRESS_VARIABLES[url.scheme], "").split(",")}
    if any(f"https://{address}" in addresses for address in url.addresses):
        return "yes"
    if url.scheme == "consul" and (text := environ.get("CONSUL_HTTP_SSL", "").strip()):
        if parse_boolean(text) is None:
            raise ConfigError(f"invalid CONSUL_HTTP_SSL {text!r}: expected true or false")
        return text
    return "no" if all(f"http://{address}" in addresses for address in url.addresses) else None


def _consul_token(environ: Mapping[str, str]) -> str | None:
    path = environ.get("CONSUL_HTTP_TOKEN_FILE", "").strip()
    try:
        token = decode_text(Path(expand_home(path)).read_bytes(), path).strip() if path else ""
    except OSError as error:
        raise ConfigError(
            f"cannot read CONSUL_HTTP_TOKEN_FILE {path!r}: {error.strerror}; correct or unset the variable"
        ) from error
    return token or environ.get("CONSUL_HTTP_TOKEN", "").strip() or None
