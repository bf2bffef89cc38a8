"""Workflows: ``async`` methods whose progress is stored. Each workflow is a component, and each run one of its keys.

::

    control.py     the queries and commands of operators, without the app's code
    component.py   the hidden component: start, signal, cancel, and the two reminders of a run
    driver.py      advances a loaded run, and decides what each commit contains
    attempts.py    one attempt at a step or a call
    stored.py      the record, the maps and the reminders of a run
    engine.py      what the runs of one worker share
    workflow.py    Workflow and @step;  handle.py: Signal, and what at() returns
    replay.py      runs the user's code against outcomes, without any I/O, in the event loop of loop.py
    cancellation.py, timers.py, patches.py, bugs.py   the parts of a replay;  steps.py: what it hands to the driver
    logs.py        q.logger and q.is_replaying
    program.py     the types, steps and signals of a workflow;  journal.py: the stored format
"""
