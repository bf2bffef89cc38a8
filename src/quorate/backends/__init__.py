"""Other services behind the same client: PostgreSQL, ZooKeeper, etcd and Consul.

The package of each service implements the small interface of `service.py`. The modules beside them are shared. From
the top down:

- `backend.py` assembles a client's backend from `reads.py`, `writes.py`, `watches.py` and `sessions.py`.
- `client_session.py` queues the commands of one session, and `executor.py` and `permits.py` run them.
- `transactions.py` commits their writes exactly once.
- `interpreter.py`, `batch.py`, `entries.py`, `layout.py` and `command.py` are pure functions.
"""
