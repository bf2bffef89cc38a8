"""Describes where a worker runs, so that other workers can tell for certain when its process has ended.

A description is ``NETWORK`` or ``NETWORK/DIRECTORY/PROCESS``. ``NETWORK`` is equal for processes in the same network
namespace. It is empty if a refused connection to the worker's address would prove nothing. If the worker's process
embeds a node, ``DIRECTORY`` identifies the node's data directory, and ``PROCESS`` identifies the process.
"""

from __future__ import annotations

import hashlib
import os
from typing import Final

from quorate import aio
from quorate._process.system import identify_network
from quorate.api import node as threaded

__all__ = ["describe_machine", "has_taken_over_node", "is_same_network"]

_PROCESS_NONCE: Final = os.urandom(8).hex()
"""Distinguishes processes that have the same pid, as is usual in containers."""


def describe_machine(target: object, *, is_forwarded: bool) -> str:
    """Describe where this process runs, in the format above. ``target`` is the argument of ``app.run()``."""
    identity = "" if is_forwarded else identify_network()
    network = identity and hashlib.sha256(os.fsencode(identity)).hexdigest()[:16]
    node = target._node if isinstance(target, aio.Node) else target
    if isinstance(node, threaded.Node) and (directory := node._data_directory_id()):
        return f"{network}/{directory}/{_PROCESS_NONCE}-{os.getpid()}"
    return network


def is_same_network(own: str, other: str) -> bool:
    """Return whether a connection from one worker to the other stays within one kernel and network namespace."""
    return own.partition("/")[0] == other.partition("/")[0] != ""


def has_taken_over_node(own: str, other: str) -> bool:
    """Return whether this process now runs the node that was embedded in the other process.

    The other process has then ended, because only one process can lock the node's data directory.
    """
    own_directory, _, own_process = own.partition("/")[2].partition("/")
    other_directory, _, other_process = other.partition("/")[2].partition("/")
    return own_directory == other_directory and own_process != other_process
