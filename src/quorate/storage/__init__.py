"""The write-ahead log and snapshots: the files of a data directory, all of which `layout.py` lists.

Of Raft it uses only terms, indexes and votes. It depends on no socket and not on the replicated store.
"""

from quorate.storage._storage import SEGMENT_BYTES, Faults, Log, Replayed, SnapshotReader, SnapshotWriter, replay
from quorate.storage.directory import DataDirectory, Identity
from quorate.storage.meta import SnapshotMeta
from quorate.storage.snapshots import Snapshots
from quorate.storage.storage import Restart, Storage

__all__ = [
    "SEGMENT_BYTES",
    "DataDirectory",
    "Faults",
    "Identity",
    "Log",
    "Replayed",
    "Restart",
    "SnapshotMeta",
    "SnapshotReader",
    "SnapshotWriter",
    "Snapshots",
    "Storage",
    "replay",
]
