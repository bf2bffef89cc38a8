"""A run as a state machine: ``step(run, event, now)`` returns a commit, actions, and what the run holds.

Nothing in this package awaits, reads a clock or touches the store. The *shell*, ``operations/driver.py``, does that.
In these modules, "the code" is the loaded execution of the workflow's ``run()`` method.

::

    run.py         the phases with their diagram, and the state of a run
    events.py      the machine's inputs;  decision.py: its outputs
    requests.py    the decision for each request in each phase: start, signal, cancel, resume, ...
    happenings.py  the same for each happening: an attempt ends, a commit is durable, a slot closes, ...
    advancing.py   what a run does next on its own, in each phase
    commits.py     the commits with which a run makes progress, waits, becomes stuck, restarts or ends
    repairing.py   the commits of a repair;  repair.py: which outcomes it forgets
    steps.py       the states of a step;  waits.py: the sleeps, signals and children that the code awaits
    machine.py     step()
"""
