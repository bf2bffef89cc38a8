"""TLS contexts for the URLs of other services."""

from __future__ import annotations

import ssl
from pathlib import Path

from quorate._process.fork_delay import delay_forks
from quorate._process.system import expand_home
from quorate.backends.urls import ServiceUrl
from quorate.errors import ConfigError

__all__ = ["context_of"]


def context_of(url: ServiceUrl) -> ssl.SSLContext | None:
    """Return the context for the options ``tls``, ``ca``, ``cert`` and ``key``, or None without TLS."""
    if not url.uses_tls:
        return None
    paths = {name: expand_home(url.options[name]) for name in ("ca", "cert", "key") if name in url.options}
    files, authority = paths.values(), paths.get("ca")
    try:
        with delay_forks():
            if authority and Path(authority).is_dir():
                # OpenSSL would read only files that are named by their hashes.
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                for path in filter(Path.is_file, Path(authority).iterdir()):
                    context.load_verify_locations(path)
            else:
                context = ssl.create_default_context(cafile=authority)
            if "cert" in paths:
                context.load_cert_chain(paths["cert"], paths.get("key"))
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(f"{url.shown}: the files {', '.join(map(repr, files))} cannot be used: {error}") from error
    return context
