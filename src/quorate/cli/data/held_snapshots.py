"""What ``quorate status`` shows of the replicated objects whose snapshots are held back."""

from __future__ import annotations

from quorate.api.connect import connect
from quorate.errors import QuorateError
from quorate.replicated.holds import read_holds

__all__ = ["describe_hold", "find_holds"]


def find_holds(url: str | None, timeout: float) -> list[dict[str, str]] | None:
    """Return the ``namespace``, ``name`` and ``reason`` of each such object, or None if the keys cannot be read now."""
    try:
        with connect(url) as client:
            return [hold._asdict() for hold in client._runner.run(read_holds(client._core, timeout))]
    except QuorateError:  # the rest of the status says what is wrong with the cluster
        return None


def describe_hold(hold: dict[str, str]) -> str:
    """Return the line for one object.

    >>> describe_hold({"namespace": "shop/", "name": "stock", "reason": "no room"})
    "the replicated object 'stock' in the namespace 'shop/' gets no snapshot, so its log keeps growing: no room"
    """
    place = f" in the namespace {hold['namespace']!r}" if hold["namespace"] else ""
    subject = f"the replicated object {hold['name']!r}{place}"
    return f"{subject} gets no snapshot, so its log keeps growing: {hold['reason']}"
