"""Workflows: ``async`` methods whose progress is stored. Each workflow is a component, and each run one of its keys.

The files here are the API. Each room uses only those below it::

    workflow.py    Workflow and @step;  definition.py: checks such a class, and declares its component
    handle.py      Signal, and what at() returns;  outputs.py: q.Output and its reader
    mapping.py     q.map;  logs.py: q.logger and q.is_replaying

    operations/    what callers, limits and operators ask of runs, and the shell of the machine
    attempts/      runs steps and calls, and holds their permits
    machine/       decides what each event does to a run, without any I/O
    replay/        runs the user's code against outcomes
    journal/       how a run is stored, read and erased
"""
