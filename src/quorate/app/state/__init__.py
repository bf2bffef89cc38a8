"""The state of keys: the commit of a call, and the stores that keep it."""

from quorate.app.model.state import State, StateMap
from quorate.app.state.store import Address, Commit, Due, Entry, IndexRange, Match, Row, StateStore

__all__ = ["Address", "Commit", "Due", "Entry", "IndexRange", "Match", "Row", "State", "StateMap", "StateStore"]
