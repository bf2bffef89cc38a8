"""The changes that one commit makes to a key; see ``core/state/changes.pxi``."""

from __future__ import annotations

from typing import TypeAlias

from quorate.app.core._core import Changes
from quorate.app.core.records.rows import BUNDLE, SWEEP_ERASED, SWEEP_HEAD, Entry, Kind

__all__ = ["BUNDLE", "SWEEP_ERASED", "SWEEP_HEAD", "Changes", "Entries"]

Entries: TypeAlias = dict[tuple[Kind, bytes], Entry]
