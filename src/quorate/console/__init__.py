"""The web console: a client of the cluster that renders pages on the server.

::

    server          routes, rendering, and the last good copy of each page
    guard           token, Host and Origin
    connections     how many may be open, and for how long without a request
    actions, run_actions, bulk      all that the console can change
    confirmations   runs each action at most once
    cluster, apps, queues, runs, coordination, objects, partitions      what the pages show
    filters         which runs a list shows, or an action changes
    display         numbers, times and charts
    timeline        the steps of a run along an axis of time
"""

try:
    import cronsim  # noqa: F401
    import jinja2  # noqa: F401
    import msgspec  # noqa: F401
    import starlette  # noqa: F401
    import uvicorn  # noqa: F401
except ImportError as error:
    raise ImportError(
        f"the console needs {error.name}: pip install starlette uvicorn jinja2 msgspec cronsim"
    ) from error
