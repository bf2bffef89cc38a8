"""The logic of partitions, as flows. `recipes/partitions.py` has the classes for users.

A *plan* says which member should own each partition, and a *claim* says which one does. Claims alone keep a partition
from having two owners. A plan that is late or wrong costs only time and moves.

Each file imports only those that are listed before it.

* `plan.py`: computes the next plan, and whose turn it is to write it. Pure.
* `table.py`: the keys of a set of partitions, and the copy of them that each process follows
* `_routes.pyx`: finds the owner of a key in that copy
* `inspection.py`: what the command line and the console show
* `tenure.py`: one partition from its claim to its release, with the calls of the user's function
* `functions.py`: makes those calls in threads or tasks
* `incarnation.py`: a member in one session, which writes plans, claims and releases
* `member.py`: joins, joins again after a lost session, and leaves

Once a member has joined, its flows run in the background thread of its client, and only they change its state.
"""
