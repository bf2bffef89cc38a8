"""The subsystems of a worker. ``Running._serve`` lists them in the order in which they start.

::

    setup.py       the options, and the connection to the cluster that all subsystems share
    grants.py      the advice for a grant that is too narrow
    storage.py     the app's store, and the conversion of old data
    components.py  the host of components, with their messages and reminders
    features.py    jobs, the app's databases, incoming tasks and limits
    databases.py   checks that those databases are the app's, and closed to the public
    runs.py        workflows, tasks, and their child processes
    monitoring.py  health checks and metrics
    listener.py    the port or tunnel through which calls arrive
    gate.py        what a caller may send before it has proved its right to write
    joining.py     the worker's entry in the app's table, and its session
    stopping.py    how long it waits for its attempts when it leaves

Whatever starts something puts the matching stop on ``WorkerSetup.stack``, so a failed start cleans up as a stop does.
"""
