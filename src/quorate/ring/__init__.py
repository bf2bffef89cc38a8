"""Consistent hashing and placement: which node owns a key.

This package must not depend on consensus, storage or sockets.
"""

from __future__ import annotations

import sys

try:
    from quorate.ring import _ring
    from quorate.ring._hash import hash64
    from quorate.ring._member import Member
    from quorate.ring._ring import (
        Jump,
        JumpBack,
        Ketama,
        Maglev,
        Plan,
        Rendezvous,
        Ring,
        SlotMap,
        jump_bucket,
        jumpback_bucket,
    )
except ModuleNotFoundError as error:
    if not (error.name or "").startswith("quorate.ring._"):
        raise
    # There is no fallback to Python, which would silently make every lookup a hundred times slower.
    raise ImportError(
        f"the compiled module {error.name} is missing: run 'pip install .' in the source folder, or "
        "'python setup.py build_ext --inplace' to work there",
        name=error.name,
    ) from error

from quorate.ring import slot_plan
from quorate.ring.placement import Key, Placement
from quorate.ring.slot_plan import SlotMove
from quorate.ring.values import Move, Range

__all__ = [
    "Jump",
    "JumpBack",
    "Ketama",
    "Key",
    "Maglev",
    "Member",
    "Move",
    "Placement",
    "Plan",
    "Range",
    "Rendezvous",
    "Ring",
    "SlotMap",
    "SlotMove",
    "hash64",
    "jump_bucket",
    "jumpback_bucket",
]

# Stored pickles name these places.
sys.modules.update({f"{__name__}.{name}": _ring for name in ("_ketama", "_placed", "_places", "_slots")})
vars(slot_plan)["Plan"] = Plan
