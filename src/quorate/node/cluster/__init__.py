"""A node's place in its cluster, with or without the setting ``peers``. None of it runs in the node's loop.

joining.py                 how a new node learns the id of its cluster
membership.py              requests that list and change the members
bulletin.py                what a node's Python code tells other nodes
split_brain.py             keeps an empty node from forming a second cluster, and reports one that has arisen
split_brain_evidence.py    whether two nodes belong to different clusters
slow_leader.py             decides whether a slow leader hands over
hand_over.py               carries that out
copies.py                  recognizes a copy of a running member's directory
restore.py                 the store and the configuration of a restored or recovered cluster
unused_directory.py        lets a directory without data go to another cluster
hosts.py                   which nodes share a host
own_name.py                waits until the node's host name resolves to its host
own_keys.py                writes the keys that nodes keep for themselves
"""
