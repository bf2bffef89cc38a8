"""The state of keys: the commit of a call, and the stores that keep it."""

from quorate.app.state.view import State

__all__ = ["State"]
