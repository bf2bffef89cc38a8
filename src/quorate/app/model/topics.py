"""Subscriptions to the topics of broadcasts."""

from __future__ import annotations

from typing import Final, final

from quorate.app.model.extensions import Extensions
from quorate.app.model.methods import Method
from quorate.errors import ConfigError

__all__ = ["Subscription", "encode_broadcast", "matches"]

TOPIC_MAX: Final = 255


def matches(pattern: str, topic: str) -> bool:
    """Return whether the pattern of a subscription matches a topic.

    >>> matches("prices/*", "prices/eur"), matches("prices/*", "orders"), matches("orders", "orders")
    (True, False, True)
    """
    return topic.startswith(pattern[:-1]) if pattern.endswith("*") else topic == pattern


@final
class Subscription:
    """A function and the topics to which it subscribes."""

    def __init__(self, pattern: str, method: Method) -> None:
        if not pattern or len(pattern) > TOPIC_MAX or "*" in pattern[:-1]:
            raise ConfigError(
                f"invalid topic {pattern!r}: expected a name such as 'prices/eur', or a prefix 'prices/*'"
            )
        self.pattern: Final = pattern
        self.method: Final = method


def encode_broadcast(extensions: Extensions, subscriptions: list[Subscription], topic: str, value: object) -> bytes:
    """Encode a broadcast. Raises ValueError if its own class, or a subscription of this program, would change it."""
    methods = [subscription.method for subscription in subscriptions if matches(subscription.pattern, topic)]
    encoded = [method.encode_broadcast(value) for method in methods]
    return encoded[0] if encoded else extensions.checks.encode_untyped(value)
