"""TLS between workers. All processes of an app present the same certificate and accept no other."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Final, final

from quorate._process.fork_delay import delay_forks
from quorate._process.system import private_file
from quorate.engine.handshakes import ForkSafeTls

__all__ = ["Encryption"]


@final
class Encryption:
    """The TLS contexts for ``accepting`` and ``connecting``.

    A deleted certificate is not presented any more, but this process accepts it until it ends.
    """

    def __init__(self, certificates: Mapping[int, bytes]) -> None:
        with delay_forks():
            self.accepting: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            self.connecting: Final = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.accepting.num_tickets = 0  # sessions are never resumed
        self.connecting.check_hostname = False  # one certificate serves all hosts
        for context in (self.accepting, self.connecting):
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.verify_mode = ssl.CERT_REQUIRED
            context.sslobject_class = ForkSafeTls
        self._accepted: set[bytes] = set()
        self._presented = b""
        self.update(certificates)

    def update(self, certificates: Mapping[int, bytes]) -> None:
        """Apply a change of the certificates. Existing connections continue."""
        for certificate in certificates.values():
            if certificate not in self._accepted:
                self._accepted.add(certificate)
                for context in (self.accepting, self.connecting):
                    with delay_forks():
                        context.load_verify_locations(cadata=certificate.decode())
        oldest = certificates[min(certificates)] if certificates else self._presented
        if oldest != self._presented:
            self._presented = oldest
            with delay_forks(), private_file(oldest) as path:  # ssl reads private keys only from files
                for context in (self.accepting, self.connecting):
                    context.load_cert_chain(path)
