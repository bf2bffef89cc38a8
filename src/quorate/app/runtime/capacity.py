"""The lines in which keys wait for their worker; see ``core/worker/capacity.pxi``."""

from quorate.app.core._core import Line

__all__ = ["Line"]
