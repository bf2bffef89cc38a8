"""Imports asyncpg, which is optional, or says how to get it."""

try:
    import asyncpg
except ImportError as error:
    raise ImportError("PostgreSQL needs the package asyncpg: pip install asyncpg") from error

__all__ = ["asyncpg"]
