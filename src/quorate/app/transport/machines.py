"""Describes where a worker runs, so that another worker can be certain that it has ended.

A description is ``NETWORK`` or ``NETWORK/DIRECTORY/PROCESS``. The first part is equal for processes that have the same
ports, and empty if a refusal at the worker's address would prove nothing. The others identify the data directory of a
node that is embedded in the worker's process, and that process.
"""

from __future__ import annotations

import hashlib
import os
from typing import Final

from quorate import aio
from quorate._system import identify_network
from quorate.api import node as threaded

__all__ = ["describe_machine", "has_taken_over_node", "shares_ports"]

_PROCESS_NONCE: Final = os.urandom(8).hex()
"""Tells processes apart whose ids are equal, as they usually are in containers."""


def describe_machine(target: object, *, is_forwarded: bool) -> str:
    """Return the description for a worker of this process. ``target`` is that of ``app.run()``."""
    identity = "" if is_forwarded else identify_network()
    network = identity and hashlib.sha256(os.fsencode(identity)).hexdigest()[:16]
    node = target._node if isinstance(target, aio.Node) else target
    if isinstance(node, threaded.Node) and (directory := node._identify_own_directory()):
        return f"{network}/{directory}/{_PROCESS_NONCE}-{os.getpid()}"
    return network


def shares_ports(own: str, other: str) -> bool:
    """Return whether a connection from one worker to the other stays within one kernel and network namespace."""
    return own.partition("/")[0] == other.partition("/")[0] != ""


def has_taken_over_node(own: str, other: str) -> bool:
    """Return whether this process runs the node that was embedded in the other. Only one can lock its directory."""
    own_directory, _, own_process = own.partition("/")[2].partition("/")
    other_directory, _, other_process = other.partition("/")[2].partition("/")
    return own_directory == other_directory and own_process != other_process
