"""Faults of Quorate that the simulator finds and that are not mended yet. The laws still report them.

Each has a story in ``test_known_faults.py``, which is an expected failure until the fault is gone. The run over many
seeds sets a violation aside only if its rule and its signs are those of a fault here.
"""

from typing import NamedTuple


class KnownFault(NamedTuple):
    """It explains the violations of its ``rules`` that have one of its ``signs``, or all of them if it has none."""

    name: str
    rules: tuple[str, ...]
    signs: tuple[str, ...] = ()

    def explains(self, violation):
        return violation.rule in self.rules and (not self.signs or not violation.signs.isdisjoint(self.signs))


KNOWN_FAULTS = [
    KnownFault("unloading runs a finally block under an attempt", ("the engine changes nothing under an attempt",)),
    KnownFault(
        "a declared error that cannot be stored is retried",
        ("a repeated attempt has a cause",),
        ("decline with a huge error", "decline with half an emoji"),
    ),
    KnownFault("a failed run drops a signal", ("a signal that is sent as a message is kept",), ("failed",)),
    KnownFault(
        "a clean-up is cut short",
        ("the run follows the model", "a step that is given up ends", "a step follows durable outcomes"),
        ("clean-up",),
    ),
    KnownFault(
        "a wait in a clean-up makes the run stuck",
        ("a run is stuck only for a reason of the manual",),
        ("wait in a clean-up",),
    ),
    KnownFault("a failure overtakes a cancel in a move", ("a cancel reaches the code",), ("fails after a move",)),
    KnownFault("the key of a signal outlives its run", ("a request for a run is not refused for an earlier run",)),
    KnownFault("a resumed run fails again with an old failure", ("one resume() is enough",), ("handler",)),
    KnownFault("an older worker refuses a new signal", ("a request for an open child does not fail",), ("new signal",)),
]


def fault_of(violation):
    """Return the name of the known fault that explains a violation, or None."""
    return next((fault.name for fault in KNOWN_FAULTS if fault.explains(violation)), None)


def unexpected(violations):
    return [violation for violation in violations if fault_of(violation) is None]
