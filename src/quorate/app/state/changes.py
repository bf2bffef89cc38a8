"""The changes that one commit makes to a key; see ``core/state/changes.pxi``."""

from quorate.app.core._core import Changes
from quorate.app.core.records.rows import BUNDLE, SWEEP_ERASED, SWEEP_HEAD

__all__ = ["BUNDLE", "SWEEP_ERASED", "SWEEP_HEAD", "Changes"]
