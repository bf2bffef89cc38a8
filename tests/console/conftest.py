"""The console is tested on the same bank as the commands, so that the tests can compare the two."""

from app.admin.conftest import address, cluster, database, impatient, shell, store, url, worker

__all__ = ["address", "cluster", "database", "impatient", "shell", "store", "url", "worker"]
