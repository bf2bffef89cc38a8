"""Workflows: ``async`` methods whose progress is stored. Each workflow is a component, and each run one of its keys.

The files here are the API. Each of the packages below imports only those that are listed after it::

    workflow.py    Workflow and @step;  definition.py: checks such a class, and declares its component
    handle.py      Signal, and what at() returns;  outputs.py: q.Output and its reader
    mapping.py     q.map;  logs.py: q.logger and q.is_replaying

    operations/    serves the requests of callers, limits and operators, and performs the machine's decisions
    attempts/      runs steps and calls, and holds their permits
    machine/       decides what each event does to a run, without any I/O
    replay/        runs the user's code against outcomes
    journal/       how a run is stored, read and erased
"""
