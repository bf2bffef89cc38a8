"""A running node: the native loop, its connections, and what the threads of Python ask of it.

    node.py           a node as Python sees it: its settings, its start and its stop
    _node.pyx         the compiled module, which lists the files of native/ as layers
    native/           the loop, which never takes the GIL; entries are applied in requests/apply.pxi
    cluster/          joining, the members, split brains, and copied or restored directories
    autopilot/        with the setting ``peers``: discovery, bootstrap, and the automatic changes of members
    reports/          health, metrics and warnings
    secret_watch.py   reloads the secret when its file changes
    memory.py         the size of the store that fits into a memory limit; memory_guard.py enforces it

Knows the protocol, the storage and the store, and nothing of clients or of sessions' keep-alive.
docs/internals/architecture.md tells which thread owns what.
"""

__all__: list[str] = []
