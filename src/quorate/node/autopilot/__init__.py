"""A cluster that runs itself: what a node does if it has the setting ``peers``. None of it is in the node's loop.

Each node shows a *card* in its bulletin, and reads the cards of the others. There are no other messages, except a
knock that says "read my card". So a lost or repeated exchange changes nothing.

These files have no clock, socket, disk or thread, and run unchanged in the simulator:

    settings.py    the settings, and their checks
    documents.py   the card, the record in a node's directory, and the roster in the store
    host.py        what the other files need from a node
    discovery.py   whose cards to read, and what they said
    bootstrap.py   how empty nodes agree on one new cluster
    newcomer.py    how an empty node finds its cluster, or takes part in that agreement
    spread.py      which nodes should be voters, by their zones, hosts and disks
    health.py      whether a member stays up, stores entries, and reaches the voters
    situation.py   what the policy is told, and what it answers
    policy.py      the next change of the members, as a function of their health
    governor.py    the leader's part: it measures that health, and carries the change out
    duplicates.py  two running nodes with one id, and which of them the leader uses
    lookout.py     what a member watches for: empty nodes, moved members, copies, and other clusters
    recovery.py    when a survivor may begin a new cluster
    succession.py  an order to recover, and the clusters that have replaced this node's
    pilot.py       the life of one node; start reading here

These connect them to a real node:

    files.py       the record, and the data of a cluster that the node has left
    network.py     looking up names and reading cards
    runner.py      the thread of the pilot
    node.py        the node's start, its stop, and its entry into a cluster
"""
