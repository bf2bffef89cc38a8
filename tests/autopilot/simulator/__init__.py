"""A seeded simulator of nodes with ``peers``. The pilots and the Raft cores are the real ones.

    clock.py      simulated time, and how quiet time is skipped
    machines.py   machines, their disks, and the network and DNS between them
    replica.py    a Raft core, with a model of the node's connections and store
    process.py    the host of a pilot
    laws.py       what must hold at every moment
    oracle.py     the best voters, found by trying all
    world.py      all of these together, and what a settled cluster looks like
    faults.py     what goes wrong, several things at a time
    routines.py   what people do to a healthy cluster, and what they are promised
    losses.py     trouble that lasts, and the losses that `quorate status` calls survivable
    split_brains.py  ordinary events after which a lock could have two holders
    stories.py    the ten minutes of a seed; start reading here

`tests/nightly/autopilot SEED --trace` prints a story. Logs are durable at once and have no snapshots here, because
`quorate sim` covers both.
"""
