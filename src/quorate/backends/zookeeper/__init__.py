"""The backend for ZooKeeper, on kazoo."""

try:
    import kazoo  # noqa: F401
except ImportError as error:
    raise ImportError("ZooKeeper needs the package kazoo: pip install 'kazoo>=2.11,<2.12'") from error
