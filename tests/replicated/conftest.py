"""The clients of the recipes' tests: over each connection, for threads and for asyncio."""

from recipes.conftest import client, one_node, threads, whole_client

__all__ = ["client", "one_node", "threads", "whole_client"]
