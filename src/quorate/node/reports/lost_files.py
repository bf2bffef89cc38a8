"""Reports the loss of a node's files, and keeps the node reachable so that its memory can be saved.

Native threads find the loss and take the node out of its cluster (`storage/watchdog.pxi`, `withdrawal.pxi`). Nothing
here is needed for that, so it may wait for the GIL.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import tempfile
from typing import Final, final

from quorate._process.system import temporary_parent
from quorate.engine.addresses import Address, listen_on
from quorate.errors import ConfigError
from quorate.node._node import NodeRun

__all__ = ["LossReporter", "describe_loss"]

_log: Final = logging.getLogger("quorate.node")


def describe_loss(loss: str, address: str) -> str:
    """Return what an operator has to know about a node that has lost a file."""
    url = address if address.startswith("unix:") else f"quorate://{address}"
    return (
        f"{loss}, so the node neither votes nor acknowledges writes. Its memory may be the last copy of the data: "
        f"before you stop it, run `quorate snapshot save --url {url} FILE`. If the other members have a leader, remove "
        "this one and add it again with an empty directory, and with --peers or --join; otherwise restore FILE"
    )


@final
class LossReporter:
    """Logs the loss of a run's files once. Until then, it replaces the socket of a shared node if that is deleted.

    ``addresses`` are those on which the run listens. Call :meth:`check` about once a second, from one thread.
    """

    def __init__(self, name: str, data_dir: str | os.PathLike[str] | None, addresses: list[str]) -> None:
        self._name = name
        self._sockets = {address: _socket_inode(address) for address in addresses}
        shared = None if data_dir is None else _socket_inode(f"unix:{os.fspath(data_dir)}/socket")
        self._shared = next((address for address, inode in self._sockets.items() if shared and inode == shared), "")
        self._was_shared_missing = False
        self._has_reported = False
        self._is_reachable = False
        self._rescue_folder: str | None = None

    def check(self, run: NodeRun) -> None:
        """Do what is due. What fails is tried again by the next call."""
        if run.loss is None:
            self._restore_shared_socket(run)
        elif not self._is_reachable:
            self._report(run, run.loss)

    def close(self) -> None:
        """Remove the socket that was opened for a backup."""
        if self._rescue_folder is not None:
            shutil.rmtree(self._rescue_folder, ignore_errors=True)

    def _restore_shared_socket(self, run: NodeRun) -> None:
        is_missing = self._shared in self._sockets and not self._leads_here(self._shared)
        # Not at the first sight, because a new file would make `rm -r` of the directory fail.
        if is_missing and self._was_shared_missing:
            with contextlib.suppress(ConfigError, OSError):
                self._listen(run, self._shared)
        self._was_shared_missing = is_missing

    def _report(self, run: NodeRun, loss: str) -> None:
        extra = {"fields": {"node": self._name}}
        try:
            address = next(filter(self._leads_here, self._sockets), None) or self._open_rescue_socket(run)
        except (ConfigError, OSError) as error:
            if not self._has_reported:
                _log.error("%s, and the node cannot open a socket for a backup yet: %s", loss, error, extra=extra)
        else:
            self._is_reachable = True
            _log.error(describe_loss(loss, address), extra=extra)
        self._has_reported = True

    def _open_rescue_socket(self, run: NodeRun) -> str:
        if self._rescue_folder is None:
            self._rescue_folder = tempfile.mkdtemp(prefix="quorate-", dir=temporary_parent())  # for this user only
        address = f"unix:{self._rescue_folder}/socket"
        self._listen(run, address)
        return address

    def _listen(self, run: NodeRun, address: str) -> None:
        run.replace_local_listener(listen_on(Address("", 0, address.removeprefix("unix:"))).detach())
        self._sockets[address] = _socket_inode(address)

    def _leads_here(self, address: str) -> bool:
        return _socket_inode(address) == self._sockets[address]


def _socket_inode(address: str) -> int | None:
    """Return the inode of a Unix socket, or None for a TCP address or a missing file."""
    with contextlib.suppress(OSError):
        if address.startswith("unix:"):
            return os.stat(address.removeprefix("unix:")).st_ino
    return None
