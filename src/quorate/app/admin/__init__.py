"""The queries and operations behind the ``quorate app`` commands."""
