"""The module search path of the processes that tests start."""

import os


def python_path(*folders):
    """Return a PYTHONPATH that begins with these folders. The rest may lead to the build under test."""
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get("PYTHONPATH")]))
