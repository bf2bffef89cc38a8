"""Notifications to systemd: ready, status, watchdog, and stopping. Without systemd nothing is sent.

The protocol is that of sd_notify(3): datagrams of ``NAME=value`` to the socket NOTIFY_SOCKET.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

__all__ = ["SystemdNotifier"]


class SystemdNotifier:
    """Notifies the service manager, if there is one. ``watchdog``: the maximum seconds between notifications, or 0."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self.path = environment.get("NOTIFY_SOCKET", "")
        interval_us = environment.get("WATCHDOG_USEC", "")
        owner = environment.get("WATCHDOG_PID", "")
        is_owner = not owner or owner == str(os.getpid())
        self.watchdog = (
            int(interval_us) / 2e6
            if self.path and interval_us.isascii() and interval_us.isdigit() and is_owner
            else 0.0
        )

    def notify(self, **fields: str) -> None:
        """Send ``READY="1"``, ``STATUS="…"`` and similar fields. Ignore errors."""
        if not self.path:
            return
        address = "\0" + self.path[1:] if self.path.startswith("@") else self.path
        text = "\n".join(f"{name}={value}" for name, value in fields.items())
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.sendto(text.encode(), address)
        except OSError:
            pass
