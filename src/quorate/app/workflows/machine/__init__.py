"""A run as a state machine: ``step(run, event, now)`` returns a commit, actions, and what the run holds.

Nothing in this room awaits, reads a clock or touches the store. ``operations/driver.py`` is the shell that does.

::

    run.py         the phases with their diagram, and the state of a run
    events.py      what can happen;  decision.py: what the machine answers
    requests.py    the decision for each request in each phase: start, signal, cancel, resume, ...
    happenings.py  the same for each happening: an attempt ends, a commit is durable, a slot closes, ...
    advancing.py   what a run does next by itself, in each phase
    commits.py     the commits by which the code of a run goes on, waits, is stuck, restarts or ends
    repairing.py   the commits of a repair;  repair.py: which outcomes it forgets
    steps.py       the states of a step;  waits.py: the sleeps, signals and children that the code awaits
    machine.py     step()
"""
