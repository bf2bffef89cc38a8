"""PostgreSQL as a service; see `service.py`. Importing its modules needs asyncpg."""
