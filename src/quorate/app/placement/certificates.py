"""The certificates in the table, with which the processes of an app encrypt their connections.

The app keeps a self-signed certificate and its private key in the cluster, next to the table of its workers. Every
process that may read the keys of the app there can connect to its workers, and no other process can. A worker's row
says whether it encrypts, and callers follow that.

While a certificate is being replaced, there are two of them. Every process accepts both, and presents the older one
until it is deleted. By then, all other processes know the newer one.
"""

from __future__ import annotations

import asyncio
import datetime
from typing import Final, final

from quorate._process.fork_delay import delay_forks, lazy_import
from quorate.aio import Client
from quorate.api import op
from quorate.app.placement.table import CERTIFICATES, Table
from quorate.app.placement.watcher import TableWatcher
from quorate.app.transport.encryption import Encryption
from quorate.client.native import NativeBackend
from quorate.errors import ConfigError

__all__ = ["Certificates", "replace_certificate", "uses_secret"]

OVERLAP_SECONDS: Final = 10.0
"""How long both certificates are accepted. Every process that reaches the cluster learns the new one in this time."""


def uses_secret(client: Client) -> bool:
    """Return whether a client authenticates to its cluster with a secret. Other services authenticate in their own
    ways."""
    backend = client._core.backend
    return isinstance(backend, NativeBackend) and backend._engine().secret is not None


@delay_forks()
def new_certificate(number: int) -> bytes:
    """Return a new certificate and its private key in PEM. Raises ConfigError if the package cryptography is not
    installed."""
    try:
        with lazy_import():
            from cryptography import x509
            from cryptography.hazmat.primitives import hashes, serialization
            from cryptography.hazmat.primitives.asymmetric import ec
            from cryptography.x509.oid import NameOID
    except ImportError as error:
        raise ConfigError(
            "encrypted connections between workers need the package cryptography: pip install cryptography"
        ) from error
    key = ec.generate_private_key(ec.SECP256R1())
    # OpenSSL finds an accepted certificate by its name, so each one needs a different name.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"quorate.app {number}")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # It is valid as long as it is in the cluster, also on machines whose clock is wrong (RFC 5280 §4.1.2.5).
        .not_valid_before(datetime.datetime(2000, 1, 1))
        .not_valid_after(datetime.datetime(9999, 12, 31, 23, 59, 59))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM) + key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


async def _create(client: Client, number: int) -> None:
    """Create and store the certificate with this number, unless another process has just done so."""
    key = f"{CERTIFICATES}{number}"
    await client.transaction().when(op.missing(key)).then(op.put(key, new_certificate(number))).commit()


@final
class Certificates:
    """The encryption of one process, which is set up when it is first needed."""

    def __init__(self, client: Client, watcher: TableWatcher) -> None:
        self._client, self._watcher, self._table = client, watcher, watcher.table
        self._encryption: Encryption | None = None

    async def load(self) -> Encryption:
        """Return the encryption. The first process of an app that needs it creates the certificate."""
        if not self._table.certificates:
            await _create(self._client, 1)
            while not self._table.certificates:
                await self._watcher.change(1.0)
        return self._set_up()

    def encryption_of(self, name: str) -> Encryption | None:
        """Return the encryption for a connection to a worker, or None if that worker uses none."""
        worker = self._table.workers.get(name)
        return self._set_up() if (self._table.certificates if worker is None else worker.encrypted) else None

    def _set_up(self) -> Encryption:
        if self._encryption is None:
            encryption = self._encryption = Encryption(self._table.certificates)
            self._watcher.listen(lambda: encryption.update(self._table.certificates))
        return self._encryption


async def replace_certificate(client: Client, table: Table, app: str) -> None:
    """Create a new certificate, wait until every process accepts it, and delete the older ones."""
    older = list(table.certificates)
    if not older:
        raise ConfigError(f"the app {app} has no certificate to replace: its processes do not encrypt connections")
    await _create(client, max(older) + 1)
    await asyncio.sleep(OVERLAP_SECONDS)
    await client.transaction().then(*(op.delete(f"{CERTIFICATES}{number}") for number in older)).commit()
