"""A node as a child process, for :class:`~quorate.testing.ProcessCluster`."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable
from typing import Any

from quorate.config import RaftConfig
from quorate.errors import QuorateError
from quorate.node.node import NativeNode
from quorate.testing.child_process import error_reply, send_reply, serve_requests

__all__ = ["answer", "serve_node"]


def answer(node: NativeNode, request: dict[str, Any]) -> dict[str, Any]:
    """Answer ``status``, or wait until the node is ready."""
    if request["command"] == "status":
        return node.status()
    node.wait_ready(request["timeout"])
    return {}


def serve_node(
    answer: Callable[[NativeNode, dict[str, Any]], dict[str, Any]] = answer,
    describe: Callable[[BaseException], dict[str, Any]] = error_reply,
    **arguments: Any,
) -> None:
    """Start the node that the first line of standard input describes, and answer requests until the input ends.

    The line has the arguments of ``NativeNode`` or ``PeerNode``. ``arguments`` are those that do not fit into JSON.
    """
    settings = json.loads(sys.stdin.readline())
    settings["config"] = RaftConfig(**settings["config"])
    if "peers" in settings:
        from quorate.node.autopilot.node import PeerNode

        logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")  # why the members change
        node: NativeNode = PeerNode(**settings, **arguments)
    else:
        settings["members"] = {int(id): (name, address) for id, (name, address) in settings["members"].items()}
        node = NativeNode(**settings, **arguments)
    try:
        node.start()
    except (QuorateError, OSError) as error:
        send_reply(describe(error))
        return
    send_reply({"running": True})
    with node:
        serve_requests(lambda request: answer(node, request), describe)


if __name__ == "__main__":
    serve_node()
