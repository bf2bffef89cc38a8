"""A run as a state machine: ``step(run, event, now)`` returns a commit, actions, and the run's resources.

Nothing in this package awaits, reads a clock or touches the store. The driver, ``operations/driver.py``, does all that.
A run is *loaded* while an execution of the workflow's ``run()`` method, a ``Replay`` object, is in memory. The *key's
turn* is the time in which one caller has exclusive access to the run. A *repair* is what ``resume()`` does to a stuck
or failed run. It may remove outcomes from the journal, so that their steps run again.

::

    run.py         the phases with their diagram, and the state of a run
    events.py      the machine's inputs;  decision.py: its outputs
    requests.py    the decision for each request in each phase: start, signal, cancel, resume, ...
    happenings.py  the decision for every other event: an attempt ends, a commit is durable, the run moves, ...
    advancing.py   what a run does next on its own, in each phase
    commits.py     the commits with which a run makes progress, waits, becomes stuck, restarts or ends
    repairing.py   the commits of a repair;  repair.py: which outcomes a repair removes
    steps.py       the states and retries of a step;  waits.py: the sleeps, signals and children that run() awaits
    machine.py     step()
"""
