"""A Raft cluster in simulated time, driven by one seed. The Raft core is the one that runs in production.

Read the files in this order:

- :mod:`~quorate.testing.simulation.node`: one node, which carries out what the Raft core asks for, on a simulated
  :mod:`~quorate.testing.simulation.disk` with a simulated :mod:`~quorate.testing.simulation.clock`
- :mod:`~quorate.testing.simulation.world`: the event queue, the nodes, the
  :mod:`~quorate.testing.simulation.network` between them, and the requests that are open
- :mod:`~quorate.testing.simulation.checkers`: the properties of Raft, checked after every step, and
  :mod:`~quorate.testing.simulation.rollbacks`: what remains of them if disks go back in time, with
  :mod:`~quorate.testing.simulation.reunions` for the clients' history
- :mod:`~quorate.testing.simulation.clients`, :mod:`~quorate.testing.simulation.membership` and
  :mod:`~quorate.testing.simulation.faults`: what happens to the cluster, as often as one of the
  :mod:`~quorate.testing.simulation.profiles` says
- :mod:`~quorate.testing.simulation.cluster`: ``SimCluster``, the face of all this for a test
- :mod:`~quorate.testing.simulation.slowness`: slow processes, disks and links, and leaders that hand over
- :mod:`~quorate.testing.simulation.typed_machine`: a class with commands as a state machine
- :mod:`~quorate.testing.simulation.seeds`: runs of many seeds
"""
