"""Addresses (``host:port``, ``[::1]:port``, ``unix:/path``): parsing them, resolving names, and listening.

This is for Python code. The native code gets numeric addresses and descriptors.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import ipaddress
import os
import socket
import stat
import weakref
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit

from quorate._process.fork_delay import delay_forks
from quorate.errors import ConfigError
from quorate.storage.descriptors import socket_above_standard

__all__ = ["Address", "close_listeners", "join_address", "listen_on", "parse_address", "split_address", "unprotected"]

BACKLOG = 128

_listeners: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


@dataclass(frozen=True)
class Address:
    """Where a node listens: a host name or IP address with a port, or the path of a Unix socket."""

    host: str = ""
    port: int = 0
    path: str | None = None

    def __str__(self) -> str:
        if self.path is not None:
            return f"unix:{self.path}"
        return join_address(self.host, self.port)

    @property
    def is_any_port(self) -> bool:
        """Whether the system chooses the port when a node listens on this address."""
        return self.path is None and self.port == 0

    def resolve(self) -> tuple[str, int, int]:
        """Return (IP address, port, scope). Raises ConfigError if the name is unknown."""
        address = _resolve(self)[0][4]
        scope = int(address[3]) if len(address) > 3 else 0
        return str(address[0]).partition("%")[0], int(address[1]), scope

    def is_local(self) -> bool:
        """Return whether only programs on this host can connect to this address."""
        if self.path is not None:
            return True
        return all(ipaddress.ip_address(str(info[4][0]).partition("%")[0]).is_loopback for info in _resolve(self))


def _resolve(
    address: Address,
) -> list[tuple[socket.AddressFamily, socket.SocketKind, int, str, tuple[str, int] | tuple[str, int, int, int]]]:
    try:
        infos = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"host of {address} not found: {error}; correct the name") from None
    return infos  # type: ignore[return-value]


@functools.lru_cache(maxsize=1024)  # the autopilot splits the address of each member in every round
def split_address(text: str) -> tuple[str, int | None]:
    """Return the host, which may be empty, and the port if there is one. Raises ValueError.

    >>> split_address("Web1:80"), split_address("[fe80::1%eth0]"), split_address(":0")
    (('Web1', 80), ('fe80::1%eth0', None), ('', 0))
    """
    with contextlib.suppress(ValueError):
        url = urlsplit(f"//{quote(text, safe='[]:')}")
        if not text.endswith(":"):
            # The host keeps its case, because addresses are compared with stored ones.
            return text.removeprefix("[")[: len(unquote(url.hostname or ""))], url.port
    raise ValueError("expected host:port or [IPv6]:port, where a port is a number up to 65535")


def join_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str, *, any_port: bool = False, default_port: int | None = None) -> Address:
    """Parse an address. Raises ConfigError if it is invalid.

    ``any_port`` accepts port 0, which lets the system choose one when a node or a server listens.

    >>> parse_address("127.0.0.1:7401"), str(parse_address("[::1]:7401")), parse_address("unix:/run/q.sock").path
    (Address(host='127.0.0.1', port=7401, path=None), '[::1]:7401', '/run/q.sock')
    """
    text = text.strip()
    if text.startswith("unix:"):
        path = text[5:].removeprefix("//")
        if not path:
            raise ConfigError(f"invalid address {text!r}: no path; expected unix:/path/to/socket")
        return Address(path=path)
    try:
        host, port = split_address(text)
    except ValueError:
        host, port = "", None
    port = default_port if port is None else port
    if not host or port is None:
        raise ConfigError(f"invalid address {text!r}: expected host:port, [IPv6]:port or unix:/path")
    if port == 0 and not any_port:
        raise ConfigError(
            f"invalid address {text!r}: others cannot connect to port 0, which stands for any free port; write the port"
        )
    try:
        host.encode("idna")
    except UnicodeError:
        raise ConfigError(f"invalid address {text!r}: {host!r} is not a valid host name") from None
    return Address(host, port)


def unprotected(address: Address | str) -> str:
    """Explain why a node without a secret does not listen on this address, and what to do."""
    return (
        f"other hosts can reach {address}, and without a secret anyone there can read and change everything. "
        "Create a secret with `quorate secret new cluster.key` and start every node with --secret cluster.key "
        "(secret=), or allow this on a closed network with --insecure (insecure=True)"
    )


def listen_on(address: Address, *, insecure: bool = False) -> socket.socket:
    """Return a non-blocking socket that listens on this address.

    Raises ConfigError if the address is in use or not of this machine, and, unless ``insecure``, if other hosts can
    reach it.
    """
    if not insecure and not address.is_local():
        raise ConfigError(unprotected(address))
    family: socket.AddressFamily
    where: Any
    if address.path is not None:
        _remove_stale(address.path)
        family, where = socket.AF_UNIX, address.path
    else:
        family, _, _, _, where = _resolve(address)[0]
    with delay_forks():
        listener = socket_above_standard(socket.socket(family, socket.SOCK_STREAM))
        _listeners.add(listener)
    try:
        if address.path is None:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if address.host == "::":  # systems differ in whether this includes IPv4
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        listener.bind(where)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            if _is_bound_here(where):
                raise ConfigError(f"address {address} is already in use in this process; choose another one") from None
            raise ConfigError(
                f"address {address} is already in use by another program; stop it, or choose another port"
            ) from None
        if error.errno == errno.EADDRNOTAVAIL:
            raise ConfigError(
                f"cannot listen on {address}: not an address of this machine; write this machine's address into "
                "the member list, or choose the address to listen on with --listen (listen=)"
            ) from None
        raise ConfigError(f"cannot listen on {address}: {error.strerror or error}") from None
    return listener


def close_listeners() -> None:
    """In a forked child: close the sockets of `listen_on`, whose addresses would stay in use after the parent's end."""
    for listener in list(_listeners):
        with contextlib.suppress(OSError):
            listener.close()


def _is_bound_here(where: Any) -> bool:
    """Return whether a socket of this process is bound to the path, or to the port on any address."""
    for name in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):  # closed meanwhile
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            is_blocking = os.get_blocking(int(name))
            with socket.socket(fileno=os.dup(int(name))) as other:
                # Restore the mode: after socket.setdefaulttimeout(), wrapping the duplicate makes it non-blocking, and
                # the original socket shares that flag.
                other.setblocking(is_blocking)
                bound: Any = other.getsockname() if other.type == socket.SOCK_STREAM else None
                if bound == where or (isinstance(bound, tuple) and isinstance(where, tuple) and bound[1] == where[1]):
                    return True
    return False


def _remove_stale(path: str) -> None:
    """Remove the socket file that a killed node has left, unless a process listens on it."""
    try:
        mode = os.lstat(path).st_mode
    except OSError:
        return  # if the path cannot be used, bind() raises
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"cannot listen on unix:{path}: {path} exists and is not a socket; choose another path")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
        except OSError:
            pass  # no permission, for example: bind() raises
