"""The replicated state machine: keys, sessions, permits and watches. It uses no file, socket or clock, and not Raft."""

from quorate.store import commands
from quorate.store._store import KeyValue, Reader, Snapshot, Store, Watch

__all__ = ["KeyValue", "Reader", "Snapshot", "Store", "Watch", "commands"]
