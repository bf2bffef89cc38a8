"""The directory of `quorate up`, with a manifest that records the port of each node.

Every error is a ConfigError that says what to do.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import socket
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from quorate._process.system import keep_port
from quorate.errors import ConfigError
from quorate.version import __version__

__all__ = ["DEFAULT_DIRECTORY", "NODE_NAMES", "ClusterDirectory", "NodeLayout", "running_url"]

DEFAULT_DIRECTORY: Final = "quorate-data"
NODE_NAMES: Final = "abcdefghi"
FORMAT: Final = 1
"""The format of the manifest. A directory with another format is refused."""
MANIFEST: Final = "quorate-up.json"
HOST: Final = "127.0.0.1"


@dataclass(frozen=True)
class NodeLayout:
    """The name, address and files of a node."""

    name: str
    address: str
    data_dir: Path
    log: Path


class ClusterDirectory:
    """The locked directory with its reserved ports. A context manager.

    ``port`` is the first node's port, and the other nodes use the next ones. 0 lets the system choose, and None uses
    the manifest. Each port is reserved by a socket that is bound but not listening, so the node can still bind it.
    """

    def __init__(self, path: Path, *, nodes: int | None, port: int | None) -> None:
        self.path: Final = path
        self._lock = -1
        self._sockets: list[socket.socket] = []
        try:
            with _explaining_write_errors(path):
                self.is_new = self._open()
            ports = self._ports(nodes, port)
            self.nodes: Final = [
                NodeLayout(name, f"{HOST}:{number}", path / name, path / f"{name}.log")
                for name, number in zip(NODE_NAMES, ports, strict=False)
            ]
            if self.is_new:
                with _explaining_write_errors(path):
                    self._write({"format": FORMAT, "version": __version__, "ports": ports})
        except BaseException:
            self.close()
            raise

    def _open(self) -> bool:
        """Lock the directory. Return whether it is new."""
        if self.path.exists() and not self.path.is_dir():
            raise ConfigError(f"{self.path} is a file; choose another --dir")
        self.path.mkdir(parents=True, exist_ok=True)
        is_new = not (self.path / MANIFEST).exists()
        others = {entry.name for entry in self.path.iterdir()} - {"LOCK"}
        if is_new and others:
            raise ConfigError(
                f"{self.path} is not empty and was not created by quorate up (it contains {min(others)!r}); choose "
                "another --dir, or an empty one"
            )
        self._lock = os.open(self.path / "LOCK", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.read(self._lock, 100).decode(errors="replace").strip()
            raise ConfigError(
                f"quorate up is already running in {self.path} (process {holder}); stop it, or choose another "
                "--dir and --port"
            ) from None
        os.ftruncate(self._lock, 0)
        os.write(self._lock, str(os.getpid()).encode())
        return is_new

    def _ports(self, nodes: int | None, port: int | None) -> list[int]:
        if self.is_new:
            count, first = nodes or 3, 7400 if port is None else port
            if first + count > 65536:
                raise ConfigError(f"no room for {count} ports from {first} on; choose a lower --port")
            return [self._reserve(first + number if first else 0) for number in range(count)]
        ports = self._read()
        if nodes is not None and nodes != len(ports):
            raise ConfigError(
                f"{self.path} contains a cluster of {len(ports)} nodes, not {nodes}; omit --nodes, or choose "
                "another --dir for a new cluster"
            )
        if port and port != ports[0]:
            raise ConfigError(
                f"the cluster in {self.path} uses the ports {', '.join(map(str, ports))}; omit --port, or choose "
                "another --dir for a new cluster"
            )
        return [self._reserve(number) for number in ports]

    def _read(self) -> list[int]:
        path = self.path / MANIFEST
        try:
            manifest = json.loads(path.read_bytes())
            file_format, version = int(manifest["format"]), str(manifest["version"])
            ports = [int(port) for port in manifest["ports"]] if file_format == FORMAT else []
        except ValueError, KeyError, TypeError:
            raise ConfigError(
                f"{path} is damaged; choose another --dir, or remove {self.path} if its data is not needed"
            ) from None
        if file_format != FORMAT:
            age = "an older" if file_format < FORMAT else "a newer"
            raise ConfigError(
                f"{self.path} was created by {age} version of Quorate ({version}; this is {__version__}); use that "
                "version, or choose another --dir for a new cluster"
            )
        return ports

    def _write(self, manifest: dict[str, Any]) -> None:
        new = self.path / f"{MANIFEST}.new"
        new.write_text(json.dumps(manifest) + "\n", encoding="utf-8")
        new.replace(self.path / MANIFEST)

    def _reserve(self, port: int) -> int:
        try:
            reservation = keep_port(HOST, port)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise ConfigError(
                    f"port {port} is already in use by another program; stop it, or start a new cluster with "
                    "another --port and --dir"
                ) from None
            raise ConfigError(f"cannot use port {port}: {error.strerror}; choose another --port") from None
        self._sockets.append(reservation)
        return int(reservation.getsockname()[1])

    @property
    def url(self) -> str:
        """The URL for clients."""
        return _url(node.address for node in self.nodes)

    @property
    def short_url(self) -> str:
        """The URL with only two nodes, so that it fits on a line. Clients find the other nodes."""
        return _url(node.address for node in self.nodes[:2])

    @property
    def mebibytes(self) -> float:
        """The size of the directory."""
        blocks = 0
        for folder, _, files in os.walk(self.path):
            for name in files:
                with contextlib.suppress(OSError):  # removed in the meantime
                    blocks += os.lstat(os.path.join(folder, name)).st_blocks
        return blocks * 512 / (1 << 20)

    def close(self) -> None:
        """Release the ports and the lock."""
        for reservation in self._sockets:
            reservation.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> ClusterDirectory:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def _url(addresses: Iterable[str]) -> str:
    return "quorate://" + ",".join(addresses)


def running_url(path: Path = Path(DEFAULT_DIRECTORY)) -> str | None:
    """Return the URL of the running cluster of `quorate up` in this directory, or None."""
    try:
        with (path / "LOCK").open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                manifest = json.loads((path / MANIFEST).read_bytes())
                return _url(f"{HOST}:{int(port)}" for port in manifest["ports"])
    except OSError, ValueError, KeyError, TypeError:
        pass  # there is no usable cluster, and the caller explains how to choose one
    return None


@contextlib.contextmanager
def _explaining_write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"cannot write to {path}: {error.strerror}; choose another --dir") from None
