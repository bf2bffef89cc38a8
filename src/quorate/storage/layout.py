"""The files of a data directory. Every package takes their names from here, and formats.md describes their content.

name           written by                           content
LOCK           storage/directory.py                 locked with flock by the process that has the directory open
IDENTITY       storage/directory.py                 format, cluster, node, incarnation; the last file of a new directory
log/           storage/wal.pxi                      segments, and `reserve`, the next one
snapshots/     storage/snapshot.pxi                 finished snapshots, and `.part` files of unfinished ones
HISTORY        node/native/snapshots/notes.pxi      the history of the newest snapshot
ACKNOWLEDGED   node/native/snapshots/notes.pxi      the last entry that this node has lost
OUTVOTED       node/native/snapshots/notes.pxi      the entries of this node that the majority lacks
AGES           node/native/snapshots/notes.pxi      how long ago the revisions were written
PROCESS        node/predecessor.py                  the process that runs the node, until it stops the node
WAITING        node/cluster/unused_directory.py     nothing; it marks a node that has only waited
PEERS          node/autopilot/files.py              what a node with the setting `peers` has promised or learned
left-*/        node/autopilot/files.py              the files of a cluster that this node has left
before-*/      storage/offline.py                   the files from before a recovery in place
SHARE          api/sharing.py                       locked with flock by the process that runs a shared node
SHARERS        api/sharing.py                       locked by all its processes if it has `peers`; when they stopped
socket         api/sharing.py                       the socket through which the other processes use that node
"""

from typing import Final

LOCK: Final = "LOCK"
IDENTITY: Final = "IDENTITY"
LOG: Final = "log"
SNAPSHOTS: Final = "snapshots"
HISTORY: Final = "HISTORY"
ACKNOWLEDGED: Final = "ACKNOWLEDGED"
OUTVOTED: Final = "OUTVOTED"
AGES: Final = "AGES"
PROCESS: Final = "PROCESS"
WAITING: Final = "WAITING"
PEERS: Final = "PEERS"
LEFT_PREFIX: Final = "left-"
BEFORE_PREFIX: Final = "before-"
SHARE: Final = "SHARE"
SHARERS: Final = "SHARERS"
SOCKET: Final = "socket"

NOTES: Final = (HISTORY, ACKNOWLEDGED, OUTVOTED, AGES)
"""Small files without which a node still works."""
CLUSTER_FILES: Final = (LOG, SNAPSHOTS, *NOTES, WAITING, IDENTITY)
"""What belongs to one cluster. IDENTITY is last, so a node that moves these aside can continue after a crash."""
FIRST_FILES: Final = frozenset({LOG, SNAPSHOTS, f"{IDENTITY}.new", PEERS, PROCESS, SHARE, SHARERS, SOCKET})
"""What may exist without IDENTITY and LOCK, after a power failure during the first start."""
