"""Decides whether a repeated call or a replayed step has the same arguments, also after their classes have changed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, final

from quorate.app.core._core import digest_of_scalars
from quorate.app.core.records.call_id import CallId
from quorate.app.values.codec import Codec
from quorate.app.values.shapes import OldDigestTest, Shapes, is_comparable_without_shape
from quorate.values import models
from quorate.values.annotations import NO_DEFAULT, Field
from quorate.values.fidelity import SCALARS, has_untyped_parts, is_equal

__all__ = ["ArgumentDigests"]


@final
class ArgumentDigests:
    """Summarizes and compares the arguments of one method.

    ``bind`` returns a value for each parameter. ``read`` decodes stored arguments, or returns None if it cannot.
    """

    def __init__(
        self,
        codec: Codec,
        parameters: list[Field],
        bind: Callable[[tuple[Any, ...], dict[str, Any]], tuple[Any, ...]],
        read: Callable[[bytes], tuple[Any, ...] | None],
        *,
        has_records: bool,
        has_factories: bool,
    ) -> None:
        hints = [parameter.annotation for parameter in parameters]
        self._codec, self._bind, self._read = codec, bind, read
        self._names = [parameter.name for parameter in parameters]
        self._defaults = {one.name: one.default for one in parameters if one.default is not NO_DEFAULT}
        self._has_factories = has_factories
        self._shapes: Final = Shapes(codec, parameters)
        self.match_varying: Final = self._shapes.match_varying
        """Compares two results of :meth:`shape` for values whose encoding differs each time, as with encryption."""
        self._may_have_records: Final = has_records or any(map(has_untyped_parts, hints))
        self.needs_shape_if_stored: Final = not (has_records and all(map(is_comparable_without_shape, hints)))
        """Whether the journal needs the arguments' :meth:`shape`, a digest of each field, besides their full values.

        A replay uses the digests to compare old and new arguments after their classes have changed. It can do without
        them if the stored values can still be decoded after such a change.
        """

    def request_digest(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return a digest of the arguments that a repeated request must match, or empty bytes if it must match all.

        The digest omits fields that a model has generated, and trailing arguments that have their default values, which
        an older version may lack.
        """
        if not (self._has_factories or self._defaults):
            return b""
        values = self._without_last_defaults(self._bind(arguments, named))
        if len(values) == len(self._names) and not self._has_factories:
            return b""
        return self._codec.digest(values, models.is_generated)

    def digest(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return a digest of arguments that can be encoded."""
        return self._codec.digest(self._bind(arguments, named))

    def step_digest(self, arguments: tuple[Any, ...], named: dict[str, Any]) -> bytes:
        """Return a digest of the arguments that differ from their defaults, so that a method can gain parameters."""
        if not (self._defaults or named) and SCALARS.issuperset(map(type, arguments)):  # fast path, same digest
            return digest_of_scalars(arguments)
        return self._step_digest(self._bind(arguments, named), models.is_generated)

    def _step_digest(self, values: Sequence[Any], omit: models.Omit, lacks: models.Omit | None = None) -> bytes:
        given = [
            (position, value)
            for position, (value, name) in enumerate(zip(values, self._names, strict=True))
            if name not in self._defaults or not is_equal(value, self._defaults[name])
        ]
        return self._codec.digest(given, omit, lacks) if given else b""

    def _without_last_defaults(self, arguments: Sequence[Any]) -> list[Any]:
        values = list(arguments)
        while values and is_equal(values[-1], self._defaults.get(self._names[len(values) - 1], NO_DEFAULT)):
            values.pop()
        return values

    def shape(self, arguments: tuple[Any, ...], named: dict[str, Any], is_nested: bool = False) -> bytes:
        """Return a summary by which the arguments can be compared after their classes change, or b"" if not needed."""
        if not (self._may_have_records or self._codec.unstable_classes):
            return b""
        # The caller of a nested call goes on with its own generated values, so the receiver must have had the same.
        return self._shapes.of(self._bind(arguments, named), keeps_generated=is_nested)

    def compare_steps(
        self, data: bytes, shape: bytes, old_data: bytes, old_digest: bytes, old_shape: bytes
    ) -> str | None:
        """Return how the arguments of a step differ from stored ones, or None if they match. The text may be empty."""
        if Shapes.match(old_shape, shape):
            return None
        if (values := self._read(data)) is None:
            return ""
        return self._shapes.difference(
            values, shape, self._read(old_data), old_shape,
            lambda generated, lacks: self._step_digest(values, generated, lacks) == old_digest,
        )  # fmt: skip

    def compare_calls(self, call_id: CallId, digests: set[bytes], shape: bytes) -> str | None:
        """Return how a call differs from one with these digests and this shape, or None if it does not."""
        if Shapes.match(shape, call_id.shape):
            return None
        if (values := self._read(call_id.arguments)) is None:
            return ""
        difference = self._shapes.difference(values, call_id.shape, None, shape, self._test_for(values, digests))
        if difference is None and not self._shapes.matches_old_digest(
            values, call_id.shape, self._test_for(values, call_id.digests)
        ):
            return ""  # this version of the method has dropped a part of what the caller sent
        return difference

    def _test_for(self, values: tuple[Any, ...], digests: set[bytes]) -> OldDigestTest:
        """Return the test for the digests of a call, which may be nested, have a key, or come from a run."""
        counts = range(len(self._without_last_defaults(values)), len(values) + 1)

        def has_digest(generated: models.Omit, lacks: models.Omit) -> bool:
            return self._step_digest(values, generated, lacks) in digests or any(
                self._codec.digest(values[:count], omit, lacks) in digests
                for count in counts
                for omit in (models.is_excluded, generated)
            )

        return has_digest
