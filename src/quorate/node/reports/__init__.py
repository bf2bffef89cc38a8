"""What a node tells people and their monitoring. These files only read its state.

health.py        liveness, readiness and metrics over HTTP
metrics.py       the status as Prometheus text
warnings.py      warnings about unexpected callers, clients and members
rollbacks.py     reports of a disk that went back in time
lost_files.py    reports of a data directory that has vanished
snapshots.py     reports of snapshots that fail or do not end
notices.py       reports of copied nodes, of a failing pilot, and of folders that were put aside
standing.py      words for a node's role, in `quorate status` and the console
"""
