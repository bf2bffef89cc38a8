"""Serves the requests to the runs of tasks from their rows. Any worker that declares a task does so.

::

    server.py      takes a call, a message or a step's call, and passes it through the middleware
    component.py   the methods that callers see, as for the run of a workflow
    requests.py    makes each request take effect once
    waiting.py     waits for the end of a run
    listing.py     app.runs()
"""
