"""Real clusters that are broken on a schedule while clients use them: ``quorate torture``.

A seed determines the schedule of faults. Every operation of the clients is recorded, and the record is checked at the
end. Read the files in this order:

- :mod:`~quorate.testing.torture.runner`: one run, from the start of the cluster to the end of the record
- :mod:`~quorate.testing.torture.alone`: the same with PostgreSQL in the place of the cluster
- :mod:`~quorate.testing.torture.theseus` and :mod:`~quorate.testing.torture.peer_cluster`: the same with nodes that
  change their members by themselves
- :mod:`~quorate.testing.torture.load`: the threads of the clients
- :mod:`~quorate.testing.torture.schedule`: draws which faults happen when
- :mod:`~quorate.testing.torture.faults`: causes them
- :mod:`~quorate.testing.torture.cluster` and :mod:`~quorate.testing.torture.proxy`: the nodes, and the network between
  them
- :mod:`~quorate.testing.torture.workloads`: what the clients do, and how their operations are checked
- :mod:`~quorate.testing.torture.alarms`: what the nodes report about their histories
- :mod:`~quorate.testing.torture.record`: the file with all that happened
- :mod:`~quorate.testing.torture.checks` and :mod:`~quorate.testing.torture.timeline`: the report and the picture, which
  need only that file
"""
