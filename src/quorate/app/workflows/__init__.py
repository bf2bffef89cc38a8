"""Workflows: ``async`` methods whose progress is stored. A workflow is a component whose keys are run ids.

The files here are the API. Each of the packages below imports only those that are listed after it::

    workflow.py    Workflow and @step;  definition.py: checks a workflow class, and declares its component
    handle.py      Signal, and what at() returns;  outputs.py: q.Output and its reader
    mapping.py     q.map;  logs.py: q.logger and q.is_replaying

    operations/    serves requests to runs, and carries out what machine/ decides
    attempts/      runs steps and calls, and holds their permits from app.limit()
    machine/       decides what each event does to a run, without any I/O
    replay/        executes run(), and feeds it the outcomes of its steps
    journal/       how a run is stored, read and erased
"""
