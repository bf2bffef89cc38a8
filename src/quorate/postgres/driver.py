"""Imports asyncpg, which is optional, or says how to get it. Patches it where it has no option that we need."""

import asyncio
import contextlib
import hashlib
import ssl
import sys
from types import SimpleNamespace
from typing import Any

from quorate.engine.fork_delay import delay_forks
from quorate.engine.handshakes import ForkSafeTls

try:
    import asyncpg
except ImportError as error:
    raise ImportError("PostgreSQL needs the package asyncpg: pip install asyncpg") from error

__all__ = ["asyncpg"]


def _patch_tls_upgrade() -> None:
    """Keep asyncpg from logging "Future exception was never retrieved".

    If connecting is canceled just as the socket opens, asyncpg fails a future that nothing awaits yet. asyncpg also
    opens connections of its own to cancel statements, so its callers cannot avoid that. This patch only suppresses the
    log line.
    """
    upgrade: Any = getattr(asyncpg.connect_utils, "TLSUpgradeProto", None)
    if upgrade is None:
        return
    report_loss = upgrade.connection_lost

    def connection_lost(self: Any, error: Exception | None) -> None:
        report_loss(self, error)
        with contextlib.suppress(AttributeError, asyncio.CancelledError, asyncio.InvalidStateError):
            self.on_data.exception()  # marks it as retrieved

    upgrade.connection_lost = connection_lost


def _patch_tls_contexts() -> None:
    """Delay forks while asyncpg creates a TLS context or shakes hands. It creates one even for a server without TLS."""
    parse = getattr(asyncpg.connect_utils, "_parse_connect_arguments", None)
    if parse is None:
        return

    @delay_forks()
    def parse_arguments(*arguments: Any, **options: Any) -> Any:
        parsed = parse(*arguments, **options)
        context = getattr(parsed[1], "ssl", None)
        if isinstance(context, ssl.SSLContext) and context is not options.get("ssl"):  # that one is the program's own
            context.sslobject_class = ForkSafeTls
        return parsed

    asyncpg.connect_utils._parse_connect_arguments = parse_arguments


def _patch_password_hashing() -> None:
    """Delay forks while OpenSSL hashes the password without the GIL."""
    protocol: Any = sys.modules.get("asyncpg.protocol.protocol")
    if getattr(protocol, "hashlib", None) is hashlib:
        protocol.hashlib = SimpleNamespace(**vars(hashlib))
        protocol.hashlib.pbkdf2_hmac = delay_forks()(hashlib.pbkdf2_hmac)


_patch_tls_upgrade()
_patch_tls_contexts()
_patch_password_hashing()
